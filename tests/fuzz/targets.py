"""Fuzz targets for the parsers. Each takes any bytes and raises only if the parser is at fault."""

import json
import socket
import struct
from contextlib import closing, suppress
from itertools import product
from pathlib import Path
from zlib import crc32

import attrs
import cbor2
import h11
import trio

from multiraft import cbor
from multiraft.agreement import HostSettings
from multiraft.errors import CorruptRecord, NoLeader
from multiraft.kv.http.single import Singles
from multiraft.kv.redis.parser import ProtocolError, RequestParser
from multiraft.messages import (
    AppendAcks,
    Appends,
    Beats,
    ConfChange,
    ConfState,
    HardState,
    Message,
    MessageType,
    Pulse,
    Run,
    Snapshot,
)
from multiraft.remote.frames import Frames
from multiraft.remote.wire import decode_request
from multiraft.storage import format as wal_format
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.reached import Reached
from multiraft.storage.repair import repair_log
from multiraft.storage.segment import segment_name
from multiraft.storage.snapshot_format import SnapshotHead, SnapshotReader, SnapshotWriter
from multiraft.transport import handshake, http2, wire
from multiraft.transport.row_format import APPEND_ACKS, APPENDS, POSITION_MAX
from tests.storage.helpers import DATA, WAL, reopen, verify_log

POINT = Snapshot(1, 1, ConfState((1, 2, 3)), b"meta")
RUN = Run.of([b"one", b"two"], first=2, term=1)


def chunks(data):
    size = 1 + crc32(data) % 23
    return [data[at : at + size] for at in range(0, len(data), size)]


def resp(data):
    """Commands and errors do not depend on how the stream is cut, and commands survive a round trip."""

    def parse(pieces, authenticated=True):
        parser, commands = RequestParser(), []
        try:
            for piece in pieces:
                parser.feed(piece)
                while (words := parser.next(authenticated)) is not None:
                    commands.append(words)
        except ProtocolError as error:
            return commands, str(error)
        return commands, None

    commands, error = parse([data], len(data) % 2)
    assert parse(chunks(data), len(data) % 2) == (commands, error)
    for words in commands:
        encoded = [b"*%d\r\n" % len(words), *(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)]
        assert parse(encoded) == ([words], None)


class NoStore:
    """Counts requests, and refuses them."""

    requests = 0

    def pipeline(self):
        return self

    def __getattr__(self, _):
        self.requests += 1
        raise NoLeader("no store")


def http(data):
    """The fast path ends requests where h11 does, and hands the rest to the HTTP server unchanged."""
    store = NoStore()

    async def serve(sock):
        async with trio.open_nursery() as nursery:
            singles = Singles(store, lambda: None, 10, nursery)
            nursery.start_soon(singles.write)
            async with trio.SocketStream(trio.socket.from_stdlib_socket(sock)) as stream:
                rest = await singles(stream)
                unread = b"" if rest is None else await rest.receive_some()
            nursery.cancel_scope.cancel()
        return unread

    client, server = socket.socketpair()
    with client, server:
        client.sendall(data)
        client.shutdown(socket.SHUT_RDWR)
        unread = trio.run(serve, server)
    assert data.endswith(unread)
    for _ in range(store.requests):
        reference = h11.Connection(h11.SERVER)
        reference.receive_data(data)
        try:
            while not isinstance(event := reference.next_event(), h11.EndOfMessage):
                assert event is not h11.NEED_DATA
        except h11.RemoteProtocolError:
            return  # the two parsers allow different whitespace and characters
        data = reference.trailing_data[0]
    assert unread in (b"", data)


def http2_frames(data):
    """Both directions give the same result however the stream is cut."""

    def send(pieces):
        sending = http2.Sending(1)
        try:
            return b"".join(map(sending.receive, pieces)), sending.room, sending.frame_bytes
        except (http2.Http2Error, http2.StreamOver) as error:
            return str(error)

    def receive(pieces):
        receiving = http2.Receiving(64, 128)
        receiving.feed(http2.PREFACE + http2.frame(http2.HEADERS, 4, 1))
        assert receiving.take(0)
        parts = [receiving.feed(piece) for piece in pieces]
        return b"".join(part[0] for part in parts), b"".join(part[1] for part in parts), receiving.grant()

    assert send([data]) == send(chunks(data))
    assert receive([data]) == receive(chunks(data))


def wire_rows(data):
    """Only the declared error is raised, and an accepted frame can be encoded and accepted again."""
    for read in (handshake.read_lane_request, handshake.read_snapshot_request, handshake.decode_event):
        with suppress(wire.WireError):
            read(data)
    with suppress(ValueError):
        assert len(ConfChange.decode(data).context) <= len(data)
    try:
        items = wire.decode(data)
    except wire.WireError:
        return
    encoded = wire.encode(items)
    assert wire.encode(wire.decode(encoded)) == encoded
    assert [row[0] for row in cbor2.loads(encoded)] == [row[0] for row in cbor2.loads(data)]


def decoded(data):
    try:
        return [(wire.encode([item]), type(item[2])) for item in wire.decode(data)]
    except wire.WireError as error:
        return str(error)


def frame_readers(data):
    """The C readers and the Python ones give the same messages, or the same error."""
    ours = decoded(data)
    readers, wire.try_frame, cbor.try_loads = (wire.try_frame, cbor.try_loads), None, None
    try:
        assert decoded(data) == ours
    finally:
        wire.try_frame, cbor.try_loads = readers


def table_seeds():
    """Rows with each number at an edge in turn, and blobs with each length of head."""
    edges = [0, 23, 24, 255, 256, 2**32, POSITION_MAX - 2, POSITION_MAX - 1, POSITION_MAX + 1, 2**64 - 1]
    runs = [Run.of(each, first=2, term=1) for each in ([b""], [bytes(24)], [bytes(256)], [b"a"] * 24)]
    seeds = [wire.encode([(0, 0, Appends([(1, 1, 2, 3, 1, 1, 1, 1, run)] * 2))] * 2) for run in runs]
    for kind, row in ((APPENDS, [*[1] * 8, 2, 6, 1, 1, RUN.blob]), (APPEND_ACKS, [1] * 6)):
        for at, edge in product(range(len(row)), edges):
            seeds.append(cbor2.dumps([[kind, [*row[:at], edge, *row[at + 1 :]]]]))
    return seeds + wire_seeds()


def wal(data):
    """`data` are the records of one batch. Checksums are made valid, or no input would get past them."""
    body, at, records = bytearray(data), 0, 0
    while at + wal_format.RECORD_HEAD_BYTES <= len(body):
        kind, _, _, length, _ = wal_format.RECORD_HEAD.unpack_from(body, at)
        blob, end = at + wal_format.ENTRIES_HEAD_BYTES, at + wal_format.RECORD_HEAD_BYTES + length
        if kind in (wal_format.ENTRIES, wal_format.RELOCATED) and blob <= min(end, len(body)):
            body[blob - 4 : blob] = wal_format.pack_crc(crc32(body[at : blob - 4] + body[blob:end]))
        at, records = end, records + 1
    segment = wal_format.SegmentHeader(1, 1, bytes(range(16)), 0, 0)
    fields = (segment.mark, len(body), records, segment.chain, 64, crc32(body, segment.seed))
    header, _ = wal_format.pack_batch_header(fields, segment.seed)
    files = MemoryFiles()
    files.make_folder(WAL)
    files.open(f"{WAL}/{segment_name(1)}", create=True).write(0, segment.pack() + header + body + data)
    problems = verify_log(files, DATA)
    with suppress(CorruptRecord):
        repair_log(files, WAL, lambda _: 0, Reached(), dry_run=True)
    try:
        with closing(reopen(files)) as store:
            for log in store.groups().values():
                log.initial_state()
                if not problems and log.first_index() <= log.last_index():
                    for run in log.runs(log.first_index(), log.last_index(), 1 << 20):
                        assert sum(map(len, run.payloads)) == run.size
    except CorruptRecord:
        assert problems, "the log was reported intact"


def snapshot_file():
    files = MemoryFiles()
    files.make_folder(DATA)
    return files.open(f"{DATA}/snapshot", create=True)


def snapshot_bytes(head, pieces):
    file = snapshot_file()
    writer = SnapshotWriter(file, head)
    for piece in pieces:
        writer.chunk(piece)
    return file.read(0, writer.finish().file_bytes)


SNAPSHOT_CHUNKS = [b"first", b"second"]
SNAPSHOT = snapshot_bytes(SnapshotHead(1, 2, POINT), SNAPSHOT_CHUNKS)


def snapshot(data):
    """`data` is tried as a whole file, and as a head with a valid checksum."""
    preamble = SNAPSHOT[:12] + struct.pack("<I", len(data))
    for content in (data, preamble + struct.pack("<I", crc32(preamble + data)) + data + SNAPSHOT[-64:]):
        file = snapshot_file()
        file.write(0, content)
        with suppress(ValueError):
            reader = SnapshotReader(file)
            head = reader.head
            struct.pack("4Q", head.group, head.generation, head.snapshot.index, head.snapshot.term)
            assert list(reader) == SNAPSHOT_CHUNKS


def wire_seeds():
    released = (Path(__file__).parents[1] / "formats" / "0.1.0.frames").read_text(encoding="utf-8")
    hello = ["cluster", 1, 2, "127.0.0.1:7001", 1, 8, list(attrs.astuple(HostSettings())), [5], 6]
    offer = [1, 2, 3, 4, 5, [1, 1, [1], [], [], [], False, b""], 9, b"digest"]
    messages = [
        Appends([(1, 1, 2, 3, 1, 1, 1, 1, RUN)]),
        AppendAcks([1] * 6),
        Beats([1] * 6),
        Pulse(1, 2, 3, 4, 5, True, [1] * 6),
        Message(MessageType.SNAP, 1, 2, 3, snapshot=POINT),
    ]
    return [
        *(bytes.fromhex(json.loads(line)[0]) for line in released.splitlines()),
        *(wire.encode([(0, 0, message)]) for message in messages),
        *map(cbor2.dumps, ([hello, 1], [hello, offer], [1, hello, "session", 0], [[[0, 2]], 0, b""])),
    ]


def wal_seeds():
    point = wal_format.encode_snapshot(POINT)
    start = wal_format.pack_create(1, b"meta", HardState(1, 1, 1), point)
    start += b"".join(wal_format.pack_entries(wal_format.ENTRIES, 1, RUN))
    records = [
        b"".join(wal_format.pack_entries(wal_format.ENTRIES, 1, RUN.placed(4, 2))),
        b"".join(wal_format.pack_entries(wal_format.RELOCATED, 1, RUN)),
        wal_format.pack_hard_state_record(1, HardState(2, 1, 3)),
        wal_format.pack_point(wal_format.COMPACT, 1, 1, 1, point),
        wal_format.pack_meta(1, b"meta", "damaged"),
        wal_format.pack_log_start(1),
    ]
    return [start + record for record in records]


def client_frames(data):
    """Both ends find the same bodies however the bytes are cut, and buffer no more than a message."""
    for is_client in (False, True):
        whole, cut = (Frames(is_client=is_client, body_bytes_max=1000) for _ in range(2))
        bodies, pieces = whole.receive(data), []
        for at in range(0, len(data), step := len(data) // 5 + 1):
            pieces += cut.receive(data[at : at + step])
            assert cut.buffered() < 1200
        assert (pieces, cut.ended is None) == (bodies, whole.ended is None)
        assert getattr(whole._protocol.close_sent, "code", 0) != 1011 or whole._protocol.close_rcvd
        for id_, body in bodies:
            whole.add(id_, body)
            with suppress(TypeError):
                decode_request(body)
        whole.take()


def client_seeds():
    request = ["write", [["add", b"a", 1 << 70, {1: {2}}]], [[b"a", 1]], [bytes(12), 5]]
    message = cbor2.dumps([1, cbor2.dumps(["ping"]), 2, cbor2.dumps(request)])
    streams = [
        [(0x82, message)] * 2,
        [(2, message[:9]), (0x89, b"ping"), (0x80, message[9:]), (0x88, b"\3\xe8")],
    ]
    return [
        b"".join(bytes([head, len(data) | 32 * len(mask)]) + mask + data for head, data in frames)
        for frames in streams
        for mask in (b"", bytes(4))
    ]


PUT = b"PUT /kv/a%%20b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %b\r\n\r\nabc"
GET = b"GET /kv/a HTTP/1.1\r\nHost: [::1]:80\r\nConnection: keep-alive\r\ntraceparent: 00\r\n\r\n"
TARGETS = {
    "resp": (
        resp,
        [
            b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$12\r\nvalue\nvalue!\r\n",
            b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*0\r\n",
            b"SET 'a b' \"\\x41\"\r\n*1\r\n$0\r\n\r\n",
        ],
    ),
    "http": (http, [PUT % b"3" + GET + b"POST", GET * 2, PUT % (b"0" * 4400 + b"3")]),
    "http2": (
        http2_frames,
        [
            http2.frame(http2.DATA, 0, 1, bytes(65)),
            http2.frame(http2.DATA, http2.PADDED, 1, b"\1ab\0")
            + http2.frame(http2.RST_STREAM, 0, 1, bytes(4)),
            http2.frame(http2.SETTINGS, 0, 0, b"\0\4\0\1\0\0") + http2.window_update(1, 9),
            http2.frame(http2.PING, 0, 0, bytes(8)) + http2.frame(http2.GOAWAY, 0, 0, bytes(8)),
        ],
    ),
    "client": (client_frames, client_seeds()),
    "wire": (wire_rows, wire_seeds()),
    "readers": (frame_readers, table_seeds()),
    "wal": (wal, wal_seeds()),
    "snapshot": (snapshot, [SNAPSHOT, b"\x83\x01\x02" + wal_format.encode_snapshot(POINT)]),
}
"""By name: the target and the inputs that mutation starts from."""
