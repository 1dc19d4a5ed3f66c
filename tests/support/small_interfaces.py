"""The ways in which people change a tenant's endpoint. ``actor`` is a pattern for who did it."""

import json

from support.world import forms_of

TYPES = ["invoice.*"]


def list_interfaces(world, tenant):
    terms = {"name": "their-script", "role": "customer", "tenant": tenant}
    token = world.calls.post("/tokens", json=terms, status=201)["token"]
    return [
        Api(world, tenant, "robot"),
        Api(world, tenant, "their-script", {"Authorization": f"Bearer {token}"}),
        Pages(world, tenant, is_portal=False),
        Pages(world, tenant, is_portal=True),
        Commands(world.commands, tenant),
        File(world.commands, tenant),
    ]


class Api:
    def __init__(self, world, tenant, actor, headers=None):
        self.actor = actor
        self._calls = world.calls
        self._tenant = tenant
        self._headers = headers

    def _call(self, method, path, **body):
        path = f"/subscriptions{path}"
        return self._calls.call(method, path, json=body, headers=self._headers).status_code < 400

    def add(self, name, url):
        return self._call("POST", "", name=name, url=url, tenant=self._tenant, event_types=TYPES)

    def edit(self, id_, **fields):
        return self._call("PATCH", f"/{id_}", **fields)

    def set_state(self, id_, state):
        if state == "active":
            return self._call("POST", f"/{id_}/resume")
        return self._call("POST", f"/{id_}/pause", off=state == "off")

    def remove(self, id_):
        return self._call("DELETE", f"/{id_}")


class Pages:
    def __init__(self, world, tenant, *, is_portal):
        self.actor = f"guest {tenant}" if is_portal else "dana"
        self._world = world
        self._tenant = tenant
        self._is_portal = is_portal

    def _submit(self, path, action, **fields):
        person = self._world.person(self._tenant if self._is_portal else None)
        page = person.read(f"/subscriptions{path}")
        (form,) = (each for each in forms_of(page) if each.action.endswith(action))
        return person.client.post(form.action, data=form.fields | fields).status_code < 400

    def add(self, name, url):
        fields = {"name": name, "url": url, "tenant": self._tenant, "event_types": TYPES}
        return self._submit("/new", "/subscriptions", **fields)

    def edit(self, id_, **fields):
        return self._submit(f"/{id_}/edit", "/update", event_types=TYPES, **fields)

    def set_state(self, id_, state):
        if state == "active":
            return self._submit(f"/{id_}/confirm/resume", "/resume", waiting="send")
        return self._submit(f"/{id_}/confirm/{'turn-off' if state == 'off' else 'pause'}", "/pause")

    def remove(self, id_):
        return self._submit(f"/{id_}/confirm/remove", "/remove")


class Commands:
    actor = "cli "

    def __init__(self, commands, tenant):
        self._commands = commands
        self._tenant = tenant

    def _run(self, *words):
        return self._commands.run("subscription", *words)

    def add(self, name, url):
        return self._run("add", name, url, "--tenant", self._tenant, "--event-type", *TYPES)

    def edit(self, id_, name):
        return self._run("edit", id_, "--name", name)

    def set_state(self, id_, state):
        if state == "active":
            return self._run("resume", id_, "--waiting", "send")
        return self._run("turn-off" if state == "off" else "pause", id_)

    def remove(self, id_):
        return self._run("remove", id_, "--yes")


class File(Commands):
    """``apply``, for a tenant that has one endpoint of its own."""

    def _apply(self, entries, *flags):
        entries = [{"tenant": self._tenant, "event_types": TYPES, **each} for each in entries]
        text = json.dumps({"subscriptions": entries})
        return self._commands.run("apply", "-f", "-", *flags, stdin=text)

    def add(self, name, url):
        return self._apply([{"name": name, "url": url}])

    def edit(self, id_, **fields):
        shown = self._commands.json("subscription", "show", id_)
        return self._apply([{"id": id_, "name": shown["name"], "url": shown["url"], **fields}])

    def set_state(self, id_, state):
        return self.edit(id_, paused=state == "paused", turned_off=state == "off")

    def remove(self, _id):
        return self._apply([], "--prune", "--tenant", self._tenant)
