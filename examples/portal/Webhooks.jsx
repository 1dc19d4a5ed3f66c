// Load https://webhooks.example.com/portal/embed.js in your page, then: <Webhooks customer="acme" theme="dark" />
// Pass csrfToken if your backend checks one. Rails and Laravel call its header X-CSRF-Token.
import { useEffect, useRef } from "react";

export function Webhooks({ customer, theme, csrfToken = "" }) {
  const element = useRef(null);
  const portal = useRef(null);

  useEffect(() => {
    const link = async () => {
      const response = await fetch(`/${customer}/portal-link`, {
        method: "POST",
        headers: { "X-CSRFToken": csrfToken },
      });
      if (!response.ok) throw new Error(`No portal link: ${response.status}`);
      return (await response.json()).url;
    };
    portal.current = window.WebhookPortal.mount(element.current, { link });
    return () => portal.current.destroy();
  }, [customer, csrfToken]);

  useEffect(() => portal.current.update({ theme }), [customer, csrfToken, theme]);

  return <div ref={element} />;
}
