"""The web console of a cluster with users: each sees what the brokers let him see."""

import contextlib

import pytest

from dledger import Admin, ConsumeFrom, Message, Producer, PushConsumer
from dledger.access.credentials import make_credentials, write_credentials
from dledger.client.admin.users import UserRule
from dledger.errors import NotPermittedError
from dledger.testing import LocalCluster
from tests.support.accessibility import complaints
from tests.support.browser import browser, navigate, open_page, served
from tests.support.console_crawler import (
    HOSTILE_GROUP,
    HOSTILE_TEXT,
    HOSTILE_TOPIC,
    RIGHT,
    filled,
    resource_names,
    walk,
)

SECRETS = {name: f"the secret of {name}" for name in ("ann", "ben", "dan", "eve")}
HOSTILE = "<script>document.title='taken'</script>"
# The others show one to himself, or ask for what one has to fill in.
REFUSED = {
    *("/lite", "/lite/lag"),
    *("/", "/groups", "/group", "/message", "/message/body", "/topics", "/topic"),
    *("/waiting", "/search", "/do/switch-user", "/do/delete-user", "/do/revoke"),
    *("/do/delete-group", "/do/retry", "/do/skip", "/do/give-up", "/do/send"),
    *("/do/delete-topic", "/do/quota", "/do/retention", "/do/settings"),
    *("/clients", "/delayed", "/do/cancel", "/team"),
    *("/jobs", "/do/pause", "/do/resume", "/do/retry-limit", "/do/retry-jobs", "/do/cancel-jobs"),
}


@pytest.fixture(scope="module")
def chromium():
    with browser() as found:
        yield found


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, chromium):
    own = tmp_path_factory.mktemp("access") / "credentials.toml"
    write_credentials(own, make_credentials())
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("DLEDGER_CREDENTIALS", str(own))
        settings = {"access": {"credentials": str(own)}}
        running = stack.enter_context(LocalCluster(1, settings=settings))
        with Admin(nameserver=running.nameserver) as admin:
            users = admin.users()
            for name, secret in SECRETS.items():
                users.create(name, secret, is_super=name == "eve")
            rules = [UserRule(resource="Topic:orders", actions=("Sub", "Pub"))]
            users.grant("ann", [*rules, UserRule(resource="Group:shop", actions=("Sub",))])
        running.create_topic("orders", queue_count=1)
        send(running, "first")
        with PushConsumer(
            "shop",
            subscriptions={"orders": "*"},
            nameserver=running.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
        ) as consumer:
            assert consumer.poll(30.0).body == b"first"
        send(running, HOSTILE)
        yield running


def send(cluster, text):
    with Producer("p", nameserver=cluster.nameserver) as producer:
        message = Message("orders", text.encode(), keys=[text], properties={text: text})
        producer.send(message)


def log_in(page, name, secret):
    page.get_by_label("User").fill(name)
    page.get_by_label("Secret").fill(secret)
    navigate(page.get_by_role("button", name="Log in"))


def test_users_log_in_and_see_what_they_may(chromium, cluster):
    with (
        served(cluster.nameserver) as address,
        open_page(chromium, address, expected=["status of 403"]) as page,
    ):
        page.goto("/group?name=shop")
        log_in(page, "ann", "not her secret")
        page.get_by_role("alert").wait_for()
        assert "The name or the secret is wrong." in page.get_by_role("alert").inner_text()
        log_in(page, "ann", SECRETS["ann"])
        page.get_by_role("heading", level=1, name="shop").wait_for()

        navigate(page.get_by_role("link", name="Next message"))
        page.get_by_role("heading", name="Properties").wait_for()
        assert page.title() != "taken"
        assert HOSTILE in page.inner_text("main")

        page.goto("/")
        assert "Get on Cluster:*" in page.inner_text("main")
        assert page.get_by_role("link", name="shop").count() == 1
        navigate(page.get_by_role("button", name="Log out"))
        log_in(page, "ben", SECRETS["ben"])
        page.get_by_role("heading", level=1).wait_for()
        assert page.get_by_role("link", name="shop").count() == 0
        page.goto("/group?name=shop")
        assert "Group:shop" in page.inner_text("main")


def test_a_revoked_permission_is_named_as_the_cause(chromium, cluster):
    send(cluster, "waits")
    ben = {"access_key": "ben", "secret_key": SECRETS["ben"], "nameserver": cluster.nameserver}
    with pytest.raises(NotPermittedError):
        PushConsumer("shop", subscriptions={"orders": "*"}, **ben).start()
    with served(cluster.nameserver) as address, open_page(chromium, address) as page:
        enter(page, "eve")
        page.get_by_role("link", name="shop").click()
        page.get_by_role("cell").filter(has_text="user needs Sub on Group:shop").wait_for()


def test_users_groups_and_quotas_are_managed(chromium, cluster):
    with served(cluster.nameserver) as address, open_page(chromium, address) as page:

        def do(link, button, said):
            navigate(page.get_by_role("link", name=link, exact=True))
            if page.get_by_role("button", name="Show what it will do").count():
                fill()
                navigate(page.get_by_role("button", name="Show what it will do"))
            effects.append(page.get_by_role("region", name="What it will do").inner_text())
            if page.get_by_label("to confirm").count():
                page.get_by_label("to confirm").fill("shop")
            navigate(page.get_by_role("button", name=button, exact=True))
            page.get_by_role("status").filter(has_text=said).wait_for()

        def fill():
            for label, text in fields.items():
                page.get_by_label(label).fill(text)
            for label in ticked:
                page.get_by_label(label).set_checked(True)

        effects = []
        assert complaints(page, ["/login"]) == []
        page.goto("/users")
        log_in(page, "eve", SECRETS["eve"])
        assert complaints(page, ["/do/rule?name=ann", "/users"]) == []
        ben = page.get_by_role("row", name="ben")

        fields, ticked = {"Resource": "Topic:orders"}, ["Pub: send"]
        ben.get_by_role("link", name="Add a rule").click()
        fill()
        page.get_by_role("button", name="Show what it will do").click()
        page.get_by_text("dledger acl grant ben Topic:orders Pub").wait_for()
        page.get_by_role("button", name="Set the rule").click()
        ben.get_by_text("Pub on Topic:orders").wait_for()

        fields, ticked = {}, ["Sub: consume"]  # beside what is ticked already
        do("Change the rule of ben on Topic:orders", "Set the rule", "Pub,Sub on Topic:orders")
        assert "This rule ends: Pub on Topic:orders" in effects.pop()
        do("Remove the rule of ben on Topic:orders", "Revoke", "no rule on Topic:orders")
        assert "dledger acl revoke ben Topic:orders" in effects.pop()

        page.goto("/do/role?name=ben")
        page.get_by_label("Role").select_option("producer")
        page.get_by_role("button", name="Show what it will do").click()
        page.get_by_role("alert").filter(has_text="enter a name prefix").wait_for()
        page.get_by_label("Name prefix").fill("orders")
        page.get_by_role("button", name="Show what it will do").click()
        page.get_by_text("dledger acl grant ben --role producer --prefix orders").wait_for()
        page.get_by_role("button", name="Grant the role").click()
        ben.get_by_text("Pub on Topic:orders*").wait_for()

        page.goto("/group?name=shop")
        fields, ticked = {"Messages a second": "1000"}, []
        do("Quota …", "Set the quota", "The quota holds")
        page.get_by_role("link", name="Quota …").click()
        assert page.get_by_label("Messages a second").input_value() == "1000"
        page.goto("/topic?name=orders")
        fields = {"Time to live": "2h"}  # longer than the age of the unconsumed messages
        do("Retention …", "Set the retention", "The retention of orders was changed")
        page.get_by_text("time to live 2h").first.wait_for()
        page.evaluate("document.querySelector('h1').textContent = 'before a refresh'")
        page.get_by_role("heading", level=1, name="orders").wait_for()
        assert page.get_by_role("status").filter(has_text="was changed").is_visible()
        page.goto("/group?name=shop")
        do("Delete …", "Delete for good", "shop was deleted")
        assert "dledger consumer delete --group shop" in effects.pop()
        assert page.get_by_role("link", name="shop").count() == 0


@pytest.fixture(scope="module")
def hostile_names(cluster):
    return filled(cluster, HOSTILE_TOPIC, HOSTILE_GROUP, HOSTILE_TEXT)


def test_every_page_with_hostile_names(chromium, cluster, hostile_names):
    with served(cluster.nameserver) as address, open_page(chromium, address) as page:
        enter(page, "eve")
        assert walk(page, hostile_names)[0] == []


def test_every_page_with_hostile_parameters(chromium, cluster):
    with (
        served(cluster.nameserver) as address,
        open_page(chromium, address, expected=["status of 400", "status of 404"]) as page,
    ):
        enter(page, "eve")
        assert walk(page, resource_names(*[HOSTILE_TEXT] * 5), allowed=[400, 404])[0] == []


def test_every_page_without_rights(chromium, cluster, hostile_names):
    with (
        served(cluster.nameserver) as address,
        open_page(chromium, address, expected=["status of 403", "status of 404"]) as page,
    ):
        enter(page, "dan")
        [hidden_team], texts = walk(page, hostile_names, allowed=[403])
        assert "404: Not found\n\nthere is no team" in hidden_team
        refused = {a.partition("?")[0] for a, text in texts.items() if RIGHT.search(text)}
        assert refused == REFUSED, texts


def enter(page, name):
    page.goto("/")
    log_in(page, name, SECRETS[name])
    page.get_by_role("button", name="Log out").wait_for()
