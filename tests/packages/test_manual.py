"""The manual as the packages install it."""

import re
from pathlib import Path


def test_every_link_leads_to_an_installed_file() -> None:
    manual = Path("share/doc/kv")
    text = "".join(page.read_text() for page in manual.glob("*.md"))
    links = set(re.findall(r"\]\((?!https?:)([^)#]+)", text))

    assert {link for link in links if not (manual / link).is_file()} == set()
    assert {"alerts/alerts.yml", "grafana/kv.json", "observing/overview.png", "NEWS.gz"} <= links
