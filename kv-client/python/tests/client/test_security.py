import re
from urllib.parse import parse_qs, urlsplit

import pytest
from support import add_user

import kv_client
from kv_client import Denied, Invalid, Tls


@pytest.fixture(scope="module")
def user_url(secure_cluster):
    return add_user(secure_cluster, "shop", "--write", "orders/")


def test_a_user_has_only_its_rights(in_way, user_url):
    kv = in_way(user_url)
    kv.put("orders/1", "tea")
    for call in (lambda: kv.get("prices/tea"), lambda: kv.watch_prefix(""), lambda: kv.scan().next()):
        with pytest.raises(Denied):
            call()


def test_each_way_to_name_the_credentials(in_way, secure_cluster, user_url, monkeypatch):
    addresses = secure_cluster.url.partition("?")[0]
    files = {name: value for name, [value] in parse_qs(urlsplit(secure_cluster.url).query).items()}
    token = re.search(r"shop:(.*)@", user_url)[1]

    in_way(addresses, tls=Tls(files["tls"], files["cert"], files["key"])).get("prices/tea")
    in_way(addresses, tls=Tls(files["tls"]), token=token).get("orders/1")
    with pytest.raises(Denied):
        in_way(addresses, tls=Tls(files["tls"]), token="kv_wrong").get("orders/1")

    monkeypatch.setenv("KV_TOKEN", token)
    in_way(addresses, tls=Tls(files["tls"])).get("orders/1")


@pytest.mark.parametrize(
    "url", ["kv://app:kv_secret@localhost:1", "kv://kv_secret@localhost:1", "kv://app:kv_secret@far.invalid:1"]
)
def test_nothing_shows_a_token(url):
    try:
        shown = repr(kv_client.Client(url))
    except Invalid as error:
        shown = repr(error)
    assert "kv_secret" not in shown
