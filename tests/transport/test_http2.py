"""Our own part of HTTP/2 against the library's: each must understand whatever the other says."""

from __future__ import annotations

import h2.config
import h2.connection
import h2.events
import h2.settings
import pytest
from hypothesis import given
from hypothesis import strategies as st

from multiraft.transport import http2
from multiraft.transport.http2 import Http2Error, Receiving, Sending, StreamOver, frame

HEADERS = [(":method", "POST"), (":authority", "a"), (":scheme", "http"), (":path", "/")]
Settings = h2.settings.SettingCodes


def h2_pair() -> tuple[h2.connection.H2Connection, h2.connection.H2Connection]:
    """A client whose request is under way, and its server."""
    client = h2.connection.H2Connection()
    server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    client.initiate_connection()
    client.send_headers(1, HEADERS)
    server.initiate_connection()
    server.receive_data(client.data_to_send())
    return client, server


def body_of(events: list[h2.events.Event]) -> bytes:
    return b"".join(event.data or b"" for event in events if isinstance(event, h2.events.DataReceived))


# --- the side that dialed ------------------------------------------------------------------------


@pytest.mark.slow
@given(st.lists(st.integers(0, 100_000), max_size=8), st.data())
def test_a_library_takes_what_we_send_within_its_windows(sizes: list[int], data: st.DataObject) -> None:
    """h2 raises when a frame is too long, or is more than it has granted."""
    _, server = h2_pair()
    sending = Sending(1)
    sent, heard = bytearray(), bytearray()

    def listen() -> None:
        words = server.data_to_send()
        cut = data.draw(st.integers(0, len(words)))
        for part in (words[:cut], words[cut:]):
            server.receive_data(sending.receive(part))

    for number, size in enumerate(sizes):
        if data.draw(st.booleans()):
            window, largest = data.draw(st.integers(0, 200_000)), data.draw(st.integers(16_384, 99_999))
            server.update_settings({Settings.INITIAL_WINDOW_SIZE: window, Settings.MAX_FRAME_SIZE: largest})
            server.ping(b"12345678")
        listen()
        payload = bytes([number]) * max(0, min(size, sending.room))
        if payload:
            sent += payload
            for event in server.receive_data(sending.data(payload)):
                assert isinstance(event, h2.events.DataReceived)
                heard += event.data or b""
                if data.draw(st.booleans()):
                    server.acknowledge_received_data(event.flow_controlled_length or 0, 1)
        listen()
    assert heard == sent


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (frame(http2.RST_STREAM, 0, 1, b"\0\0\0\x08"), "reset the stream (cancel)"),
        (frame(http2.GOAWAY, 0, 0, b"\0\0\0\0\0\0\0\0"), "is closing the connection (no error)"),
        (frame(http2.GOAWAY, 0, 0, b"\0\0\0\x01\0\0\0\x02bye"), "is closing the connection (internal error)"),
        (frame(http2.HEADERS, 4, 1, b"\x88"), "broke the stream off"),
    ],
)
def test_the_other_side_may_end_the_stream(words: bytes, reason: str) -> None:
    with pytest.raises(StreamOver) as caught:
        Sending(1).receive(words)
    assert str(caught.value) == reason


def test_a_graceful_goodbye_lets_the_stream_go_on() -> None:
    assert Sending(1).receive(frame(http2.GOAWAY, 0, 0, b"\0\0\0\x01\0\0\0\0")) == b""


@pytest.mark.parametrize(
    "words",
    [
        frame(http2.CONTINUATION, 4, 1, b"\x88"),
        frame(http2.PUSH_PROMISE, 4, 1, b"\0\0\0\x02\x88"),
        frame(http2.DATA, 0, 1, b"x"),
        frame(http2.DATA, 0, 3, b"x"),
        frame(http2.HEADERS, 4, 0, b"\x88"),
        frame(http2.SETTINGS, 0, 1),
        frame(http2.SETTINGS, 0, 0, b"\0\x04\0\0\0"),
        frame(http2.SETTINGS, http2.ACK, 0, b"\0\x04\0\0\0\0"),
        frame(http2.SETTINGS, 0, 0, b"\0\x04\x80\0\0\0"),
        frame(http2.SETTINGS, 0, 0, b"\0\x05\0\0\0\x01"),
        frame(http2.PING, 0, 0, b"short"),
        frame(http2.WINDOW_UPDATE, 0, 0, b"\0\0\0\0"),
        frame(http2.WINDOW_UPDATE, 0, 1, b"\x7f\xff\xff\xff"),
        frame(http2.WINDOW_UPDATE, 0, 1, b"\0"),
        frame(http2.RST_STREAM, 0, 1, b"\0"),
        frame(http2.GOAWAY, 0, 0, b"\0"),
        b"\xff\xff\xff\x04\0\0\0\0\0",
    ],
)
def test_what_breaks_the_protocol_is_refused(words: bytes) -> None:
    with pytest.raises(Http2Error):
        Sending(1).receive(words)


@given(st.lists(st.binary(max_size=40), max_size=20))
def test_noise_is_refused_and_not_kept(noise: list[bytes]) -> None:
    sending = Sending(1)
    try:
        for words in noise:
            sending.receive(words)
    except (Http2Error, StreamOver):
        pass


# --- the side that was dialed ----------------------------------------------------------------------

ACTIONS = st.one_of(
    st.tuples(st.just("data"), st.integers(0, 3000), st.none() | st.integers(0, 255)),
    st.tuples(st.just("ping"), st.just(0), st.none()),
    st.tuples(st.just("other"), st.integers(0, 300), st.none()),
)


@given(
    st.lists(ACTIONS, max_size=12),
    st.integers(0, 12),
    st.lists(st.integers(1, 4000), min_size=1, max_size=6),
    st.sampled_from(["open", "ended", "reset"]),
)
def test_a_librarys_stream_arrives_whole_however_it_is_cut(
    actions: list[tuple[str, int, int | None]], take_after: int, cuts: list[int], last: str
) -> None:
    """Taken from some moment on: the library has what came before, and all that is not the lane's."""
    client = h2.connection.H2Connection()
    server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    receiving = Receiving(1 << 14, 1 << 20)
    sent, heard, others_sent = bytearray(), bytearray(), 0
    events: list[h2.events.Event] = []
    client.initiate_connection()
    client.send_headers(1, HEADERS)
    turn = 0

    def deliver() -> None:
        nonlocal turn
        words = client.data_to_send()
        while words:
            size = cuts[turn % len(cuts)]
            turn += 1
            others, taken = receiving.feed(words[:size])
            new = server.receive_data(others) if others else []
            events.extend(new)
            heard.extend(
                b"".join(
                    e.data or b"" for e in new if isinstance(e, h2.events.DataReceived) and e.stream_id == 1
                )
            )
            heard.extend(taken)
            words = words[size:]

    for number, (what, size, padding) in enumerate(actions):
        if number == take_after:
            receiving.take(len(heard))
        if what == "data":
            payload = bytes([number]) * size
            client.send_data(1, payload, pad_length=padding)
            sent += payload
        elif what == "ping":
            client.ping(b"12345678")
        else:
            others_sent += 1
            client.send_headers(2 * others_sent + 1, HEADERS)
            client.send_data(2 * others_sent + 1, b"o" * size, end_stream=True)
        deliver()
    if last == "ended":
        client.end_stream(1)
    elif last == "reset":
        client.reset_stream(1)
    deliver()
    assert heard == sent
    kinds = [type(event) for event in events if getattr(event, "stream_id", 1) == 1]
    assert (h2.events.StreamEnded in kinds) == (last == "ended")
    assert (h2.events.StreamReset in kinds) == (last == "reset")
    assert sum(isinstance(event, h2.events.RequestReceived) for event in events) == others_sent + 1


@given(st.lists(st.binary(max_size=60), max_size=10), st.booleans())
def test_noise_goes_on_to_the_library(noise: list[bytes], speaks_http2: bool) -> None:
    """Nothing of it is lost but what may still become a frame."""
    receiving = Receiving(1 << 14, 1 << 20)
    words = ([http2.PREFACE] if speaks_http2 else []) + noise
    passed = b"".join(receiving.feed(part)[0] for part in words)
    whole = b"".join(words)
    assert whole.startswith(passed)
    if not speaks_http2 and len(whole) >= len(http2.PREFACE) and not whole.startswith(http2.PREFACE):
        assert passed == whole


def taking() -> Receiving:
    receiving = Receiving(1 << 14, 100_000)
    receiving.feed(http2.PREFACE + frame(http2.HEADERS, 4, 1, b"\x83"))
    assert receiving.take(0)
    return receiving


def test_a_window_is_granted_again_once_half_of_it_is_used() -> None:
    receiving = taking()
    for _ in range(4):
        assert receiving.feed(frame(http2.DATA, 0, 1, b"x" * 12_000)) == (b"", b"x" * 12_000)
        assert receiving.grant() == b""
    receiving.feed(frame(http2.DATA, http2.PADDED, 1, b"\x63" + b"x" * 1_900 + b"\0" * 99))
    size = (50_000).to_bytes(4, "big")
    assert receiving.grant() == frame(http2.WINDOW_UPDATE, 0, 0, size) + frame(
        http2.WINDOW_UPDATE, 0, 1, size
    )
    assert receiving.grant() == b""


@pytest.mark.parametrize(
    "words",
    [
        frame(http2.DATA, http2.PADDED, 1, b"\x05xxxx"),
        frame(http2.DATA, http2.PADDED, 1),
        (1 << 20).to_bytes(3, "big") + b"\0\0\0\0\0\x01",
    ],
)
def test_broken_frames_of_the_lane_are_the_librarys_to_refuse(words: bytes) -> None:
    assert taking().feed(words) == (words, b"")
