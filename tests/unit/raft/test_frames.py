"""Raft message framing: decoding does not depend on how the stream is split."""

from dledger.raft.messages import MessageDecoder, decode_message, encode_message


def test_a_frame_is_the_same_wherever_the_stream_is_cut():
    message = {"type": "timeout_now", "term": 3}
    frame = b"".join(encode_message({**message, "records": [b"first", b"second"]}))
    for at in range(len(frame) + 1):
        decoder = MessageDecoder()
        frames = decoder.receive_data(frame[:at]) + decoder.receive_data(frame[at:])
        assert [decode_message(*each) for each in frames] == [
            {**message, "payload": b"firstsecond"}
        ]
