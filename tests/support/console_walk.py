"""A walk over all pages of the web console: a page that no entry here leads to fails it."""

import re
from types import MappingProxyType

from starlette.routing import Route

from cli.web.actions import ACTIONS
from cli.web.app import make_app
from cli.web.cluster_poller import Cluster
from cli.web.context import Console
from cli.web.formatting import link
from dledger import ConsumeFrom, Message, Producer, PushConsumer
from tests.support.waiting import wait_until

# Becomes an element, and takes the title, where a page forgets that it is text.
HOSTILE_TEXT = "'\"><img id=taken src=/none onerror=\"document.title='taken'\">"
# As much of that as brokers allow in names: a page that decodes an address twice shows elements.
HOSTILE_TOPIC = "--%3Cimg%20id%3Dtaken%3E|t"
HOSTILE_GROUP = "--%22%3E%3Cimg%20id%3Dtaken%3E|g"
RIGHT = re.compile(
    r"needs \w+( or \w+)* on (Cluster:|Topic:|Group:|the message)|you may not see it"
)
_RAW = re.compile(r"Traceback|File \"|\w+(Error|Exception)\b|<\w+[^>]* at 0x|&(lt|gt|amp|#\d+);")

# What each page is asked for, by the name of the field in its address.
PAGES = MappingProxyType(
    {
        "/": {},
        "/groups": {"filter": "group"},
        "/group": {"name": "group"},
        "/message": {"id": "id"},
        "/message/body": {"id": "id"},
        "/topics": {"filter": "topic"},
        "/topic": {"name": "topic"},
        "/waiting": {},
        "/users": {},
        "/search": {"q": "text"},
        "/login": {"next": "text"},
    }
)


def addresses(names):
    """Returns the addresses of all pages, actions among them, for things with these names."""
    app = make_app(
        Console(Cluster(nameservers=[]), cookie="", is_secure=False), hosts=[], scheme=""
    )
    found = []
    for route in app.routes:
        if isinstance(route, Route) and "GET" in route.methods and route.path != "/do/{name}":
            fields = PAGES[route.path]
            found.append(link(route.path, **{k: names[each] for k, each in fields.items()}))
    for key, action in ACTIONS.items():
        fields = {each: names[each] for each in action.given}
        if key == "delete-topic":
            fields["name"] = names["topic"]
        elif key == "quota":
            del fields["group"]  # of one or the other
        found.append(link(f"/do/{key}", **fields))
    return found


def things(topic, group, message_id, text=None, user="ann"):
    """Returns the names of things to walk to."""
    return {
        "topic": topic,
        "group": group,
        "id": message_id,
        "text": text or topic,
        "name": user,
        "resource": f"Topic:{topic}",
        "on": "0",
    }


def filled(cluster, topic, group, text):
    """Makes a topic with two messages, of which a group consumes one; returns their names."""
    cluster.create_topic(topic, queue_count=1)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        message = Message(topic, text.encode(), keys=["key"], properties={text: text})
        sent = [producer.send(message) for _ in range(2)]
    with PushConsumer(
        group,
        subscriptions={topic: "*"},
        nameserver=cluster.nameserver,
        consume_from=ConsumeFrom.EARLIEST,
    ) as consumer:
        assert consumer.poll(60.0) is not None
    return things(topic, group, sent[1].offset_message_id, text)


def walk(page, names, allowed=(), patient=False):
    """Visits all pages; returns what is wrong with them, and the text of each.

    Args:
        page: From `looking`.
        names: From `things`.
        allowed: Statuses that pages may answer with, beside 200.
        patient: Ask again while the cluster does not answer; each answer has to be a good one.
    """
    wrong, texts = [], {}
    page.on("response", lambda r: wrong.append(r.url) if _is_part(r) and r.status >= 400 else 0)
    for address in addresses(names):

        def visit(address=address):
            status, texts[address] = _visit(page, address, wrong)
            return status if status != 502 or not patient else None

        status = wait_until(visit, address)
        if status not in {200, *allowed}:
            wrong.append(f"{address}: {status}: {texts[address][:300]}")
    return wrong, texts


def _is_part(response):
    return not response.request.is_navigation_request()


def _visit(page, address, wrong):
    if address.startswith("/message/body"):  # a file, if all is well
        answer = page.context.request.get(address)
        if "attachment" in answer.headers.get("content-disposition", ""):
            return answer.status, ""
    status = page.goto(address).status
    heading = page.get_by_role("heading", level=1)
    heading.first.wait_for()
    text = page.inner_text("main")
    if heading.count() != 1 or not heading.inner_text().strip():
        wrong.append(f"{address}: not one heading")
    if page.locator("#taken").count() or page.title() == "taken" or _RAW.search(text):
        wrong.append(f"{address}: raw or unescaped: {text[:600]}")
    return status, text
