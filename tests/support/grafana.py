"""The Grafana dashboard's file."""

import json

from support import ROOT

DASHBOARD = json.loads((ROOT / "deploy/grafana/fencepost.json").read_bytes())
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
