"""An incident tells only of its own endpoint's part of a replay."""

from support.dashboard import Api
from support.transitions import make_failing


def test_an_incident_does_not_count_the_failures_of_another_endpoint(app, viewer, records):
    mended, broken = (records.subscription(tenant=each).id for each in ("acme", "globex"))
    dead = {mended: records.dead(mended, 2), broken: records.dead(broken, 3)}
    incidents = {sub: make_failing(records, sub) for sub in dead}
    api = Api(app.test_client(), {"admin": records.token("admin")})
    replay = api.post("/replays", json={"filter": {"state": ["dlq"]}}, status=201)["id"]
    api.post(f"/replays/{replay}/start", json={"reason": "mended", "confirm": 5})
    records.requeue()
    for sub, status in ((mended, 200), (broken, 404)):
        for delivery in dead[sub]:
            records.send(delivery, status)
    records.requeue()
    own, other = (viewer.get(f"/incidents/{incidents[sub]}").text for sub in dead)
    assert "a replay of 5 events, 2 of them for this endpoint" in own
    assert "failed again" not in own
    assert "3 failed again." in other
