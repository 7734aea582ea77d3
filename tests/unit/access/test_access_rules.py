"""Rules, signatures and credentials files: who is let in to what."""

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
from dledger.access.policies import Action, Kind, Need, covers, decide, gains, make_rule
from dledger.access.secret_encryption import seal, unseal
from dledger.access.signing import is_signed, is_signed_date, sign
from dledger.codes import RequestCode
from dledger.errors import ConfigError, InvalidParameterError
from dledger.remoting.commands import Command
from tests.support.declared import every_answer

PUB_ONLY = (Action.PUB,)
PUB = Need(Kind.TOPIC, "orders", PUB_ONLY)


def allowed(*rules, need=PUB, source="10.1.2.3"):
    return decide(rules, need, source)


def test_nothing_is_allowed_without_a_rule():
    assert not allowed()
    assert not allowed(make_rule("Topic:other", ["Pub"]))
    assert not allowed(make_rule("Group:orders", ["All"]))
    assert not allowed(make_rule("Topic:orders", ["Sub"]))


def test_one_of_several_actions_will_do_whatever_is_denied_beside_it():
    """A producer that may not consume still has to find the topic."""
    use = Need(Kind.TOPIC, "orders", (Action.PUB, Action.SUB, Action.GET))
    rules = [make_rule("*", ["Pub"]), make_rule("Topic:orders", ["Sub"], allow=False)]
    assert allowed(*rules, need=use)
    assert not allowed(*rules, make_rule("Topic:orders", ["All"], allow=False), need=use)


@pytest.mark.parametrize(
    "resource", ["Topic:orders", "topic: orders ", "Topic:ord*", "Topic:*", "*"]
)
def test_a_rule_names_a_topic_its_beginning_or_all(resource):
    assert allowed(make_rule(resource, ["pub"]))
    assert allowed(make_rule(resource, ["Any"]))


def test_the_most_exact_rule_decides_and_deny_before_allow():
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
def test_a_rule_may_hold_for_some_addresses(place, fits):
    assert allowed(make_rule("*", ["All"], [place])) is fits


@pytest.mark.parametrize(
    ("resource", "actions", "sources"),
    [("orders", ["Pub"], []), ("Topic:", ["Pub"], []), ("Topic:a*b", ["Pub"], []),
     ("Topic:a", ["Publish"], []), ("Topic:a", [], []), ("Topic:a", ["Pub"], ["somewhere"])],
)  # fmt: skip
def test_a_rule_that_means_nothing_is_refused(resource, actions, sources):
    with pytest.raises(InvalidParameterError):
        make_rule(resource, actions, sources)


def test_signatures_are_those_of_official_clients():
    # HMAC-SHA1 over the values in the order of their names, and the body, computed by openssl.
    fields = {"topic": "t", "AccessKey": "rocketmq2", "b": "x"}
    made = sign("12345678", fields, b"body")
    assert made == "oz4JuUS4T6rrkjiksxINm3Cf/SQ="
    assert is_signed("12345678", {**fields, "Signature": made}, b"body")
    assert not is_signed("12345678", {**fields, "Signature": made}, b"bodY")
    assert not is_signed("12345678", {**fields, "topic": "u", "Signature": made}, b"body")
    assert not is_signed("12345678", fields, b"body")
    zoned = {**fields, "Signature": made, "__ZONE_NAME": "z"}  # added by a hook after signing
    assert is_signed("12345678", zoned, b"body")


def test_the_date_of_a_grpc_call_is_signed_in_either_case():
    signature = "00E9E68F105FA9C23210E16A6F1C520A2E692071"
    assert is_signed_date("yourSecretKey", "20260102T030405Z", signature)
    assert is_signed_date("yourSecretKey", "20260102T030405Z", signature.lower())
    assert not is_signed_date("yourSecretKey", "20260102T030406Z", signature)


def test_a_credentials_file_is_read_back_and_is_nobody_elses(tmp_path):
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
def test_a_wrong_credentials_file_is_refused_without_its_secrets(tmp_path, text):
    path = tmp_path / "credentials.toml"
    path.write_text(text)
    path.chmod(0o600)
    with pytest.raises(ConfigError) as refused:
        read_credentials(path)
    assert "short" not in str(refused.value)


def test_a_secret_is_sealed_for_one_user_by_one_key():
    key = make_credentials().seal_key
    sealed = seal(key, "ann", "secret of ann")
    assert b"secret" not in sealed
    assert unseal(key, "ann", sealed) == "secret of ann"
    for other_key, user in ((key, "bob"), (make_credentials().seal_key, "ann")):
        with pytest.raises(ConfigError, match="seal_key"):
            unseal(other_key, user, sealed)


def test_each_request_declares_what_it_touches():
    answers = every_answer()
    assert len(answers) > 80
    for code, method in answers.items():
        assert method.needs, code.name
        assert all(touch.text for touch in method.needs), code.name


def test_a_missing_name_is_allowed_by_a_rule_for_all_names_only():
    def needs(*touches):
        return needs_of(touches, Command(RequestCode.PULL_MESSAGE, 1))

    for touch in (on_topic(SUB), on_group(SUB), on_user(SUB), published()):
        (need,) = needs(touch)
        kind = str(need.kind)
        assert need.name == "*"
        assert not decide([make_rule(f"{kind}:a*", ["All"])], need, "")
        assert decide([make_rule(f"{kind}:*", ["All"])], need, "")


def test_a_groups_own_topics_belong_to_the_group():
    command = Command(RequestCode.SEND_MESSAGE_V2, 1, ext_cache={"b": "%RETRY%g"}, raw_ext=None)
    assert needs_of([published()], command) == [Need(Kind.GROUP, "g", (Action.SUB,))]


def test_traces_are_everybodys_and_topics_that_only_sound_like_answers_are_not():
    assert needs_to_send("RMQ_SYS_TRACE_TOPIC") == ()
    assert needs_to_send("bills_REPLY_TOPIC") == (Need(Kind.TOPIC, "bills_REPLY_TOPIC", PUB_ONLY),)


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
def test_nobody_gives_more_than_he_has(held, granted, is_covered):
    assert covers([rule_of(text) for text in held], rule_of(granted)) is is_covered


def rule_of(text):
    resource, *actions = text.removeprefix("-").split()
    return make_rule(resource, actions, allow=not text.startswith("-"))


def test_a_right_from_one_place_is_given_for_that_place_only():
    here = make_rule("Topic:a", ["Pub"], ["10.0.0.1"])
    assert covers([here], here)
    assert not covers([here], make_rule("Topic:a", ["Pub"]))


def test_taking_a_ban_away_gives_what_it_forbade():
    wide, ban, other = rule_of("Topic:a* Pub"), rule_of("-Topic:ab Pub"), rule_of("Group:g Sub")
    assert gains([wide, ban, other], [wide, other]) == [wide]
    assert gains([wide, other], [wide, other, ban]) == []


def test_credentials_have_rules():
    with pytest.raises(ConfigError, match="access_key"):
        Credentials(access_key="no spaces", secret_key="long enough")


def test_reading_with_a_tool_needs_the_topic_only():
    """mqadmin and replays of dead letters read under the same groups, whoever uses them."""
    touches = [on_group(SUB), on_topic(SUB)]
    for group in ("TOOLS_CONSUMER", "CID_RMQ_SYS_DLQ_REPLAY"):
        fields = {"consumerGroup": group, "topic": "orders"}
        for code in (RequestCode.PULL_MESSAGE, RequestCode.QUERY_CONSUMER_OFFSET):
            assert needs_of(touches, Command(code, 1, ext_cache=fields, raw_ext=None)) == [
                Need(Kind.TOPIC, "orders", SUB)
            ]
        # What others of the group would get, or lose, is nobody's.
        assert Need(Kind.GROUP, group, SUB) in needs_of(
            touches, Command(RequestCode.POP_MESSAGE, 1, ext_cache=fields, raw_ext=None)
        )


def test_a_denial_of_one_topic_also_denies_a_request_for_all_topics():
    rules = [make_rule("Topic:*", ["Sub"]), make_rule("Topic:salaries", ["Sub"], allow=False)]
    assert decide(rules, Need(Kind.TOPIC, "orders", SUB), "10.0.0.1")
    assert not decide(rules, Need(Kind.TOPIC, "*", SUB), "10.0.0.1")
    assert decide(rules[:1], Need(Kind.TOPIC, "*", SUB), "10.0.0.1")


@pytest.mark.parametrize("place", ["10.0.0.0/8", "10.*"])
def test_a_denial_by_address_holds_for_an_unknown_source(place):
    rules = [make_rule("Topic:*", ["Pub"]), make_rule("Topic:*", ["Pub"], [place], allow=False)]
    assert decide(rules, PUB, "192.168.0.1")
    assert not decide(rules, PUB, "")
    assert not decide([make_rule("Topic:*", ["Pub"], [place])], PUB, "")
