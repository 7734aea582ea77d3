"""Tests of ACL rules, request signatures and credentials files."""

import pytest

from broker.access.permissions import (
    SUB,
    needs_of,
    needs_to_send,
    on_group,
    on_topic,
    on_user,
    published,
)
from dledger.access.credentials import (
    Credentials,
    make_credentials,
    read_credentials,
    write_credentials,
)
from dledger.access.policies import (
    Action,
    Kind,
    RequiredPermission,
    covers,
    decide,
    gains,
    make_rule,
)
from dledger.access.secret_encryption import seal, unseal
from dledger.access.signing import is_signed, is_signed_date, sign
from dledger.codes import RequestCode
from dledger.errors import ConfigError, InvalidParameterError
from dledger.remoting.commands import Command
from tests.support.handler_permissions import every_answer

PUB_ONLY = (Action.PUB,)
PUB = RequiredPermission(Kind.TOPIC, "orders", PUB_ONLY)


def allowed(*rules, need=PUB, source="10.1.2.3"):
    return decide(rules, need, source)


def test_nothing_is_allowed_without_a_rule():
    assert not allowed()
    assert not allowed(make_rule("Topic:other", ["Pub"]))
    assert not allowed(make_rule("Group:orders", ["All"]))
    assert not allowed(make_rule("Topic:orders", ["Sub"]))


def test_one_allowed_action_suffices_even_if_another_is_denied():
    """A producer without permission to consume must still be able to look up the topic."""
    use = RequiredPermission(Kind.TOPIC, "orders", (Action.PUB, Action.SUB, Action.GET))
    rules = [make_rule("*", ["Pub"]), make_rule("Topic:orders", ["Sub"], allow=False)]
    assert allowed(*rules, need=use)
    assert not allowed(*rules, make_rule("Topic:orders", ["All"], allow=False), need=use)


@pytest.mark.parametrize(
    "resource", ["Topic:orders", "topic: orders ", "Topic:ord*", "Topic:*", "*"]
)
def test_a_rule_matches_by_name_prefix_or_wildcard(resource):
    assert allowed(make_rule(resource, ["pub"]))
    assert allowed(make_rule(resource, ["Any"]))


def test_the_most_specific_rule_wins_and_deny_breaks_ties():
    everything = make_rule("*", ["All"])
    no_orders = make_rule("Topic:ord*", ["Pub"], allow=False)
    assert not allowed(everything, no_orders)
    assert allowed(everything, no_orders, make_rule("Topic:orders", ["Pub"]))
    assert not allowed(
        make_rule("Topic:orders", ["All"]), make_rule("Topic:orders", ["Pub"], allow=False)
    )


@pytest.mark.parametrize(
    ("place", "fits"),
    [("10.0.0.0/8", True), ("10.1.2.3", True), ("10.1.*", True), ("10.2.*", False), ("::1", False)],
)
def test_a_rule_can_be_limited_to_source_addresses(place, fits):
    assert allowed(make_rule("*", ["All"], [place])) is fits


@pytest.mark.parametrize(
    ("resource", "actions", "sources"),
    [("orders", ["Pub"], []), ("Topic:", ["Pub"], []), ("Topic:a*b", ["Pub"], []),
     ("Topic:a", ["Publish"], []), ("Topic:a", [], []), ("Topic:a", ["Pub"], ["somewhere"])],
)  # fmt: skip
def test_an_invalid_rule_is_rejected(resource, actions, sources):
    with pytest.raises(InvalidParameterError):
        make_rule(resource, actions, sources)


def test_signatures_match_those_of_rocketmqs_clients():
    # HMAC-SHA1 of the values, sorted by field name, and the body. Computed with openssl.
    fields = {"topic": "t", "AccessKey": "rocketmq2", "b": "x"}
    made = sign("12345678", fields, b"body")
    assert made == "oz4JuUS4T6rrkjiksxINm3Cf/SQ="
    assert is_signed("12345678", {**fields, "Signature": made}, b"body")
    assert not is_signed("12345678", {**fields, "Signature": made}, b"bodY")
    assert not is_signed("12345678", {**fields, "topic": "u", "Signature": made}, b"body")
    assert not is_signed("12345678", fields, b"body")
    zoned = {**fields, "Signature": made, "__ZONE_NAME": "z"}  # added by a hook after signing
    assert is_signed("12345678", zoned, b"body")


def test_a_grpc_date_signature_is_case_insensitive():
    signature = "00E9E68F105FA9C23210E16A6F1C520A2E692071"
    assert is_signed_date("yourSecretKey", "20260102T030405Z", signature)
    assert is_signed_date("yourSecretKey", "20260102T030405Z", signature.lower())
    assert not is_signed_date("yourSecretKey", "20260102T030406Z", signature)


def test_a_credentials_file_round_trips_and_must_be_private(tmp_path):
    made, path = make_credentials(), tmp_path / "credentials.toml"
    write_credentials(path, made)
    assert path.stat().st_mode & 0o777 == 0o600
    assert read_credentials(path) == made
    assert made.secret_key not in repr(made)
    path.chmod(0o640)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_credentials(path)


@pytest.mark.parametrize("text", ["", 'access_key = "a"', 'access_key = "a"\nsecret_key = "short"',
                                  'access_key = "a b"\nsecret_key = "long enough"'])  # fmt: skip
def test_an_invalid_credentials_file_is_rejected_without_leaking_secrets(tmp_path, text):
    path = tmp_path / "credentials.toml"
    path.write_text(text)
    path.chmod(0o600)
    with pytest.raises(ConfigError) as refused:
        read_credentials(path)
    assert "short" not in str(refused.value)


def test_an_encrypted_secret_is_bound_to_its_user_and_key():
    key = make_credentials().seal_key
    sealed = seal(key, "ann", "secret of ann")
    assert b"secret" not in sealed
    assert unseal(key, "ann", sealed) == "secret of ann"
    for other_key, user in ((key, "bob"), (make_credentials().seal_key, "ann")):
        with pytest.raises(ConfigError, match="seal_key"):
            unseal(other_key, user, sealed)


def test_each_handler_declares_its_required_permissions():
    answers = every_answer()
    assert len(answers) > 80
    for code, method in answers.items():
        assert method.requires, code.name
        assert all(touch.text for touch in method.requires), code.name


def test_a_missing_resource_name_requires_a_wildcard_rule():
    def requires(*touches):
        return needs_of(touches, Command(RequestCode.PULL_MESSAGE, 1))

    for touch in (on_topic(SUB), on_group(SUB), on_user(SUB), published()):
        (need,) = requires(touch)
        kind = str(need.kind)
        assert need.name == "*"
        assert not decide([make_rule(f"{kind}:a*", ["All"])], need, "")
        assert decide([make_rule(f"{kind}:*", ["All"])], need, "")


def test_a_retry_topic_requires_permission_on_its_group():
    command = Command(RequestCode.SEND_MESSAGE_V2, 1, ext_cache={"b": "%RETRY%g"}, raw_ext=None)
    assert needs_of([published()], command) == [RequiredPermission(Kind.GROUP, "g", (Action.SUB,))]


def test_the_trace_topic_is_open_but_reply_topic_lookalikes_are_not():
    [tracing] = needs_to_send("RMQ_SYS_TRACE_TOPIC")
    assert decide([], tracing, "")
    assert decide([rule_of("-Topic:RMQ_SYS_TRACE_TOPIC Sub")], tracing, "")
    assert not decide([rule_of("-Topic:* Pub")], tracing, "")
    assert needs_to_send("bills_REPLY_TOPIC") == (
        RequiredPermission(Kind.TOPIC, "bills_REPLY_TOPIC", PUB_ONLY),
    )


@pytest.mark.parametrize(
    ("held", "granted", "is_covered"),
    [
        (["Topic:a* Pub Sub"], "Topic:ab Pub", True),
        (["Topic:a* Pub Sub"], "Topic:ab* Pub Sub", True),
        (["Topic:a* Pub Sub"], "Topic:* Pub", False),
        (["Topic:a* Pub Sub"], "Topic:ab Get", False),
        (["Topic:a* All"], "Topic:ab All", True),
        (["Topic:a* Pub Sub Get"], "Topic:ab All", False),
        (["Topic:a Pub"], "Topic:a* Pub", False),
        (["* All"], "Cluster:* Update", True),
        (["* All", "-Topic:pay Sub"], "Topic:p* Pub", True),
        (["* All", "-Topic:pay Sub"], "Topic:p* Sub", False),
        (["* All", "-Topic:pay Sub"], "* All", False),
        (["Group:a* All"], "Topic:a All", False),
    ],
)
def test_a_user_can_grant_only_permissions_that_it_has(held, granted, is_covered):
    assert covers([rule_of(text) for text in held], rule_of(granted)) is is_covered


def rule_of(text):
    resource, *actions = text.removeprefix("-").split()
    return make_rule(resource, actions, allow=not text.startswith("-"))


def test_an_address_limited_permission_is_granted_with_that_limit():
    here = make_rule("Topic:a", ["Pub"], ["10.0.0.1"])
    assert covers([here], here)
    assert not covers([here], make_rule("Topic:a", ["Pub"]))


def test_removing_a_deny_rule_counts_as_a_grant():
    wide, ban, other = rule_of("Topic:a* Pub"), rule_of("-Topic:ab Pub"), rule_of("Group:g Sub")
    assert gains([wide, ban, other], [wide, other]) == [wide]
    assert gains([wide, other], [wide, other, ban]) == []


def test_an_access_key_with_spaces_is_rejected():
    with pytest.raises(ConfigError, match="access_key"):
        Credentials(access_key="no spaces", secret_key="long enough")


def test_tool_groups_need_permission_only_on_the_topic_to_pull():
    """mqadmin and dead-letter replay use the same consumer groups for all users."""
    touches = [on_group(SUB), on_topic(SUB)]
    for group in ("TOOLS_CONSUMER", "CID_RMQ_SYS_DLQ_REPLAY"):
        fields = {"consumerGroup": group, "topic": "orders"}
        for code in (RequestCode.PULL_MESSAGE, RequestCode.QUERY_CONSUMER_OFFSET):
            assert needs_of(touches, Command(code, 1, ext_cache=fields, raw_ext=None)) == [
                RequiredPermission(Kind.GROUP, group, SUB, is_implicit=True),
                RequiredPermission(Kind.TOPIC, "orders", SUB),
            ]
        # A pop takes messages from other members, so it needs permission on the group.
        assert RequiredPermission(Kind.GROUP, group, SUB) in needs_of(
            touches, Command(RequestCode.POP_MESSAGE, 1, ext_cache=fields, raw_ext=None)
        )


def test_a_denial_of_one_topic_also_denies_a_request_for_all_topics():
    rules = [make_rule("Topic:*", ["Sub"]), make_rule("Topic:salaries", ["Sub"], allow=False)]
    assert decide(rules, RequiredPermission(Kind.TOPIC, "orders", SUB), "10.0.0.1")
    assert not decide(rules, RequiredPermission(Kind.TOPIC, "*", SUB), "10.0.0.1")
    assert decide(rules[:1], RequiredPermission(Kind.TOPIC, "*", SUB), "10.0.0.1")


@pytest.mark.parametrize("place", ["10.0.0.0/8", "10.*"])
def test_a_denial_by_address_applies_to_an_unknown_source(place):
    rules = [make_rule("Topic:*", ["Pub"]), make_rule("Topic:*", ["Pub"], [place], allow=False)]
    assert decide(rules, PUB, "192.168.0.1")
    assert not decide(rules, PUB, "")
    assert not decide([make_rule("Topic:*", ["Pub"], [place])], PUB, "")
