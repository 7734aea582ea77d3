"""The reason for a refusal: from the fields of a response, or from an older server's remark."""

import pickle

import pytest

from dledger.codes import Refusal
from dledger.errors import MessageRejectedError
from dledger.remoting.commands import decode_command
from dledger.remoting.error_responses import error_to_response, response_error
from tests.support.wire import decode_frames, encode_response

BACKLOG = "[BACKLOG] topic t refuses sends: "


def reason_of(remark, ext=None, code=13):
    [frame] = decode_frames(encode_response(code, 1, ext, remark))
    error = response_error(decode_command(frame))
    return error.refusal, error.advised_count


@pytest.mark.parametrize("refusal", Refusal)
def test_the_reason_does_not_depend_on_the_text(refusal):
    error = pickle.loads(pickle.dumps(MessageRejectedError("other words").because(refusal, 7)))
    code, ext, remark = error_to_response(error)
    assert (code, remark) == (13, "other words")
    assert reason_of(remark, ext) == (refusal, 7)


@pytest.mark.parametrize(
    ("remark", "refusal", "advised_count"),
    [
        ("request queueId[4] is illegal, topic t has 2 queues", Refusal.NO_SUCH_QUEUE, 0),
        ("[QUOTA] topic t: a batch of 41 …; send batches of 10", Refusal.BATCH_OVER_QUOTA, 10),
        ("[QUOTA] topic t: send.messages.per.second = 5 is used up", None, 0),
        ("… are waiting: timers.pending_max = 5 is reached", Refusal.TIMERS_FULL, 0),
        ("… are waiting: timers.pending_bytes_max = 5 is reached", Refusal.TIMERS_FULL, 0),
        (BACKLOG + "its backlog of 5 plus 1 would exceed x = 5", Refusal.BACKLOG_FULL, 0),
        (BACKLOG + "its backlog of 4 plus 2 would exceed x = 5", Refusal.BACKLOG_NEARLY_FULL, 0),
        (BACKLOG + "the leader has yet to measure its backlog", Refusal.BACKLOG_FULL, 0),
        ("look message by offset failed, 0", Refusal.MESSAGE_GONE, 0),
        ("push reply message fail, channel of <c> not found.", Refusal.REPLY_NOT_DELIVERED, 0),
        ("", None, 0),
    ],
)
def test_the_remark_of_a_server_without_the_fields_gives_the_reason(remark, refusal, advised_count):
    assert reason_of(remark) == (refusal, advised_count)


@pytest.mark.parametrize(
    "ext", [{"dlRefusal": "new"}, {"dlRefusal": "batch-over-quota", "dlAdvisedCount": "x"}]
)
def test_fields_that_are_not_understood_give_no_reason(ext):
    assert reason_of("look message by offset failed", ext) == (None, 0)
