// Load https://webhooks.example.com/portal/embed.js in your page, then: <Webhooks customer="acme" theme="dark" />
import { useEffect, useRef } from "react";

export function Webhooks({ customer, theme }) {
  const element = useRef(null);
  const portal = useRef(null);

  useEffect(() => {
    const link = async () => {
      const response = await fetch(`/${customer}/portal-link`, { method: "POST" });
      if (!response.ok) throw new Error(`No portal link: ${response.status}`);
      return (await response.json()).url;
    };
    portal.current = window.WebhookPortal.mount(element.current, { link });
    return () => portal.current.destroy();
  }, [customer]);

  useEffect(() => portal.current.update({ theme }), [customer, theme]);

  return <div ref={element} />;
}
