"""Generates commands on every data type, with edge values and mistakes, and compares two servers' replies."""

import re
from random import Random

import hiredis

from tests.kv.redis.servers import plain

LONG = "x" * 140
WORDS = {
    "t": ["1text", "text"],
    "h": ["Hash", "hash"],
    "l": ["List", "list"],
    "s": ["Set", "set", "~set"],
    "z": ["3zset", "zset", "~zset"],
    "v": ["a", "b", "c", "ab", "", "1", "2", "-7", "10", "2.5", "\xff\r\n", LONG + "a", LONG + "b"],
    "i": [0, 0, 1, 2, 3, 9, -1, -1, -2, -5, 100, -100],
    "n": [0, 1, 1, 2, 3],
    "f": [0, 1, 1, 2, -3, "0.1", "-2.5", "1e3", ".5", "inf", "-inf", "1e-7", "1e30"],
    "r": ["-inf", "+inf", "(-inf", "(inf", 0, "-0", "(0", 1, "(1", 2, "(2", -3, "(", "0x1p1"],
    "x": ["-", "+", "[a", "(a", "[b", "(c", "[", "(", "[1", "(" + LONG + "a"],
    "o": [0, 1, 7, 8, 13, 70],
    "w": ["u1", "i1", "u8", "i8", "i5", "u33", "i64", "u64"],
    "e": ["LEFT", "right"],
    "far": [4_000_000_000, 5_000_000_000],
}
KEYS = WORDS["k"] = [key for kind in "thlsz" for key in WORDS[kind]]
BAD = ["", "x", "nan", " 1", "1 ", "01", "+1", "1_0", "1.5", -1, 2**63]
EXTREMES = [2**63 - 1, -(2**63) + 1]

# A word is a name in WORDS, or else literal alternatives. Brackets are optional. The key `lex` has one score,
# because Redis leaves lexical ranges over different scores undefined.
FILLS = "SET t v; HSET h v v v v; RPUSH l v v v v; SADD s v v v v; ZADD z f v f v f v; ZADD lex 0 v 0 v"
TEMPLATES = """
DEL k; TYPE k; EXISTS k k; RENAME k k; RENAMENX k k; COPY k k [REPLACE] [DB 0]; EXPIREAT k far [NX|XX|GT|LT];
EXPIRETIME k; PERSIST k; MGET k k; MSETNX t v [t v]; SUBSTR t i i; APPEND t v; INCRBY t i; INCRBYFLOAT t f;
SET t v [NX|XX] [GET] [KEEPTTL]; GETEX t [PERSIST] [EXAT far]; GETDEL t; SETRANGE t o v;
LCS t t [LEN] [IDX] [MINMATCHLEN n] [WITHMATCHLEN];
SETBIT t o 0|1; GETBIT t o; BITCOUNT t [i i] [BIT|BYTE]; BITPOS t 0|1 [i] [i] [BIT|BYTE];
BITOP AND|OR|XOR|NOT t t [t]; BITFIELD_RO t [GET w o] [SET w o 1];
BITFIELD t [OVERFLOW SAT|FAIL|WRAP] [SET w o 0|5|-1|200|-200] [INCRBY w #1|3 1|-1|100|-300] [GET w o];
HINCRBYFLOAT h v f; HINCRBY h v i; HDEL h v v; HSETNX h v v; HRANDFIELD h 0|99 [WITHVALUES];
HSCAN h 0 COUNT 99 [MATCH a*];
LPUSH|RPUSH|LPUSHX|RPUSHX l v [v]; LPOP|RPOP l [i]; LLEN l; LINDEX l i; LSET l i v; LRANGE l i i; LTRIM l i i;
LINSERT l BEFORE|after v v; LREM l i v; LPOS l v [RANK i] [COUNT n] [MAXLEN i]; LMOVE l l e e; RPOPLPUSH l l;
LMPOP 1 l e [COUNT n]; LMPOP 2 l l e [COUNT i];
SREM s v [v]; SCARD s; SISMEMBER s v; SMISMEMBER s v v; SMOVE s s v; SPOP s 0|99; SRANDMEMBER s 0|99;
SUNION|SINTER|SDIFF s [s] [s]; SUNIONSTORE|SINTERSTORE|SDIFFSTORE s s [s]; SINTERCARD 2 s s [LIMIT i];
SSCAN s 0 COUNT 99 [MATCH a*];
ZADD z [NX|XX] [GT|LT] [CH] [INCR] f v [f v]; ZINCRBY z f v; ZREM z v [v]; ZCARD z; ZSCORE z v; ZMSCORE z v v;
ZRANK|ZREVRANK z v; ZCOUNT|ZREMRANGEBYSCORE z r r; ZLEXCOUNT|ZREMRANGEBYLEX lex x x; ZREMRANGEBYRANK z i i;
ZRANGE|ZREVRANGE z i i [REV] [WITHSCORES] [LIMIT i i]; ZRANGE z r r BYSCORE [REV] [LIMIT i i] [WITHSCORES];
ZRANGEBYSCORE|ZREVRANGEBYSCORE z r r [WITHSCORES] [LIMIT i i]; ZRANGE lex x x BYLEX [REV] [WITHSCORES];
ZRANGEBYLEX|ZREVRANGEBYLEX lex x x [LIMIT i i]; ZRANGESTORE z z i i [BYSCORE] [REV]; ZPOPMIN|ZPOPMAX z [i];
ZMPOP 2 z z MIN|MAX [COUNT i]; ZRANDMEMBER z 0|99 [WITHSCORES]; ZINTERCARD 2 z s [LIMIT n];
ZUNION|ZINTER|ZDIFF 2 z z [WEIGHTS f f] [AGGREGATE MIN|MAX|SUM] [WITHSCORES]; ZSCAN lex 0 COUNT 99 [MATCH a*];
ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE z 3 z s z [WEIGHTS f f f] [AGGREGATE MIN|MAX];
SORT|SORT_RO k [ALPHA] [DESC] [LIMIT n 2|-1] [GET #] [GET *text|*hash->a] [STORE l];
SORT l BY *text|*hash->a [DESC]; SORT lex BY nosort [DESC] [LIMIT n n]
"""
BLOCKING = """
BLPOP|BRPOP l [l] n; BLMOVE l l e e n; BRPOPLPUSH l l n; BLMPOP n 2 l l e [COUNT n];
BZPOPMIN|BZPOPMAX z [z] n; BZMPOP n 1 z MIN|MAX [COUNT n]
"""
READS = [
    ["GET"],
    ["HGETALL"],
    ["LRANGE", 0, -1],
    ["SMEMBERS"],
    ["ZRANGE", 0, -1, "WITHSCORES"],
    ["EXPIRETIME"],
]
UNORDERED = {
    "HGETALL",
    "SMEMBERS",
    "SUNION",
    "SINTER",
    "SDIFF",
    "SPOP",
    "SRANDMEMBER",
    "HRANDFIELD",
    "ZRANDMEMBER",
}


def generate(random, templates):
    """Return a command with at most one mistake."""
    template = random.choice(templates.split(";"))
    parts = re.sub(r"\[(.*?)\]", lambda found: random.choice(["", found[1]]), template).split()
    words = [random.choice(WORDS.get(part) or part.split("|")) for part in parts]
    at = random.randrange(1, len(words))
    if random.random() < 0.25:
        if words[at] in KEYS:
            words[at] = random.choice(KEYS)
        elif words[at] != "lex" and not re.search(
            "RAND|SPOP|SCAN|ZADD lex| BY ", template
        ):  # else the reply would be undefined
            words[at] = random.choice(BAD + EXTREMES * 3 * (parts[at] == "i"))
    return words


def sequence(seed, length, *, blocking=False):
    """Return commands that start from missing keys and end by reading all of them."""
    random = Random(seed)
    templates = f"{TEMPLATES};{BLOCKING}" if blocking else TEMPLATES
    return [
        ["DEL", "lex", *KEYS],
        *(generate(random, FILLS if random.random() < 0.25 else templates) for _ in range(length)),
        *([name, key, *rest] for key in KEYS for name, *rest in READS),
    ]


def comparable(name, reply):
    if isinstance(reply, hiredis.ReplyError):
        return "error", plain(reply).replace("timeout is out of range", "timeout is negative")  # overflow
    if name.endswith("SCAN"):
        return reply[0], sorted(reply[1])
    if name.startswith("Z"):  # whether Redis keeps the sign of a zero depends on the set's encoding
        reply = [b"0" if each == b"-0" else each for each in reply] if isinstance(reply, list) else reply
        reply = b"0" if reply == b"-0" else reply
    return sorted(reply) if name in UNORDERED and isinstance(reply, list) else reply


def assert_same(commands, theirs, ours):
    for words, their, our in zip(commands, theirs, ours, strict=True):
        name = words[0]
        refused = isinstance(their, hiredis.ReplyError) and isinstance(our, hiredis.ReplyError)
        if (
            refused
            and re.match("ZUNION|ZINTER|ZDIFF|LCS|BITPOS", name)
            and re.search("WRONGTYPE|string values|syntax", str(their))
        ):
            continue  # of two mistakes in these commands, Redis may report the other one
        assert comparable(name, our) == comparable(name, their), (words, their, our)
