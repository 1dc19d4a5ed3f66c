"""Catalogues of faults and of other projects' bugs, with the tests that reproduce them.

::

    # A worker
    6 killed after the outcome | SIGKILL at the moment `settled`
      system/chaos/crashes: kill after recording the outcome causes no duplicate

is a subject, a trial with its number and a note, and a test: in ``test_crashes.py`` of
``tests/system/chaos``, ``test_kill_after_recording_the_outcome_causes_no_duplicate``.
``not tried:`` says why there is no test.
"""

# ruff: noqa: E501 - a test's name stays on one line

import ast
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).resolve().parents[1]
_NOT_TRIED: Final = "not tried: "


@dataclass(frozen=True)
class Test:
    """A reference to a test. ``path`` is relative to ``tests``."""

    __test__ = False  # keeps pytest from collecting this class

    path: str
    function: str

    @classmethod
    def named(cls, text: str) -> Test:
        """Parse ``folder/file: name of the test``, without the ``test_`` prefixes."""
        place, _, says = text.partition(": ")
        path = Path(place)
        return cls(str(path.with_name(f"test_{path.name}.py")), f"test_{says.replace(' ', '_')}")

    @property
    def says(self) -> str:
        """The test's name as a sentence, without its case number."""
        return re.sub(r"^test_(c\d+_)?", "", self.function).replace("_", " ")

    @property
    def is_there(self) -> bool:
        """Whether there is such a test."""
        return self.function in _functions(TESTS / self.path)


@dataclass
class Trial:
    """A fault or case, and the tests that reproduce it."""

    number: int
    what: str
    note: str
    tests: list[Test] = field(default_factory=list)
    why_not: str = ""
    """The reason why it has no test, if it has none."""


def read(text: str) -> Mapping[str, Sequence[Trial]]:
    """Read a catalogue: its trials by subject, in their order."""
    found: dict[str, list[Trial]] = {}
    for line in filter(None, text.splitlines()):
        trials = next(reversed(found.values()), [])
        if line.startswith("# "):
            found[line[2:]] = []
        elif not line.startswith("  "):
            number, _, rest = line.partition(" ")
            what, _, note = rest.partition(" | ")
            trials.append(Trial(int(number), what, note))
        elif line[2:].startswith(_NOT_TRIED):
            trials[-1].why_not = line[2:]
        else:
            trials[-1].tests.append(Test.named(line[2:]))
    return found


@cache
def _functions(path: Path) -> frozenset[str]:
    if not path.exists():
        return frozenset()
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return frozenset(node.name for node in tree.body if isinstance(node, ast.FunctionDef))


# Every fault that Fencepost is made to survive, and the tests that cause it.
#
# ``make chaos`` causes them all, and prints the results.

FAULTS: Final = read("""
# A worker

1 killed before its claim commits | SIGKILL within the statement; its session ends, or lives
  system/chaos/kill_mid_statement: statement is atomic when its worker is killed
2 killed after its claim | SIGKILL at the moment `claimed`
  system/chaos/crashes: kill after the claim uses no attempt
3 killed before the request leaves | SIGKILL at the moment `attempted`
  system/chaos/crashes: kill just before sending causes no duplicate
4 killed while waiting for a response | SIGKILL with five requests open
  system/chaos/interleavings: c04 leases are reclaimed even if the workers row is deleted
5 killed after the response, before the outcome is recorded | SIGKILL at the moment `answered`
  system/chaos/crashes: kill after the response refunds the attempt and sends a duplicate
6 killed after the outcome | SIGKILL at the moment `settled`
  system/chaos/crashes: kill after recording the outcome causes no duplicate
7 killed within a batch | SIGKILL while heartbeats or outcomes are written and not committed
  system/chaos/kill_mid_statement: statement is atomic when its worker is killed
8 killed within a fan-out | SIGKILL while an event's deliveries are written and not committed
  system/chaos/kill_mid_statement: statement is atomic when its worker is killed
9 API killed between commit and response | its process exits at that point
  dashboard/api/client: retry after a server crash publishes once
10 frozen for longer than its lease | SIGSTOP, another worker, SIGCONT
  system/chaos/crashes: frozen worker is fenced out after another takes over
  system/chaos/crashes: worker frozen after its claim does not send on a lost lease
  system/chaos/order: order holds while four workers share the fan out and are killed and frozen
  worker/sending/fanout/buckets: a silent workers buckets are taken over within two seconds
  worker/sending/fanout/buckets: a write commits although its worker does not read the result
11 frozen just before it sends a request | SIGSTOP at the moment `attempted`
  system/chaos/interleavings: request is not sent if its lease expired just before sending
  system/chaos/exactly_once: a request of a worker that was fenced out changes nothing
12 all workers frozen | SIGSTOP for longer than a lease, with requests open
  system/chaos/stalls: freezing all workers loses no event and keeps max in flight
  system/chaos/interleavings: sole worker keeps its leases after a freeze
  system/chaos/crashes: a request that times out while its worker is frozen uses no attempt
13 its heartbeat dies, hangs or is slow | the thread ends or waits for ever; a trigger that sleeps
  system/chaos/stalls: worker without heartbeats stops claiming and loses its leases
  system/chaos/interleavings: c19 worker with slow heartbeats loses its lease and is fenced out
14 its claim thread hangs while heartbeats continue | the thread waits for ever at the moment `claimed`
  system/chaos/stalls: hung workers lease expires despite its heartbeats
  worker/systemd: watchdog pings stop while a loop hangs
42 a payload crashes every worker that claims it | SIGKILL whenever it is claimed
  system/chaos/crashes: poison delivery goes to the dlq as crash loop and others arrive
47 told to stop: idle, busy, twice, without a database | SIGTERM
  system/chaos/crashes: drain exits with 0 and a second signal exits immediately
  system/chaos/interleavings: c17 a draining worker keeps its leases until its last answer
  worker/worker_faults: drain releases leases left over from a database outage
  worker/worker_faults: idle worker exits cleanly during a database outage
48 out of descriptors, threads or memory | limits of the process; SIGKILL, as for memory
  system/chaos/shortages: running out of file descriptors uses no attempt
  worker/transport/local_faults: failure to start the sending thread is a local error
  cli/worker_processes: killed worker is restarted and its leases are reclaimed
49 its log's disk is full | standard error becomes `/dev/full`
  system/chaos/shortages: worker keeps delivering when its log device is full
50 two workers have the same name | as on a machine that was cloned
  system/chaos/clocks: workers with the same name and wrong clocks use the database clock
51 a call blocks all of its threads | for longer than a lease
  system/chaos/stalls: worker stalled while holding the gil is fenced out

# A clock

15 a worker's clock is an hour off | set while it runs
  system/chaos/clocks: workers with the same name and wrong clocks use the database clock
16 the database's clock jumps by an hour | ahead, and back
  system/chaos/clocks: deliveries finish after the database clock jumps
52 a clock jumps while people log in | the database's, by which sessions end
  access/logins: a session expires after 30 idle minutes or 12 hours

# PostgreSQL

17 crashes under load | an immediate stop, with fsync; started again
  system/chaos/outage: postgresql restart under load loses no acknowledged event
  system/chaos/soak: nothing is lost under random faults
18 restarts under load | a fast stop; started again
  system/chaos/outage: postgresql restart under load loses no acknowledged event
19 terminates sessions repeatedly | `pg_terminate_backend` at random moments
  system/chaos/storm: invariants hold under random faults and operator actions
  system/chaos/soak: nothing is lost under random faults
20 commits, but the result is lost | a proxy drops the connection before each statement's result
  worker/sending/lost_database_responses: lost database response neither loses nor duplicates a delivery
  worker/sending/lost_database_responses: fan out is not repeated after a lost commit response
  worker/sending/lost_database_responses: leases are reclaimed once despite a lost database response
  dashboard/api/outage: connection lost during a request rolls back its event and key
21 is unreachable, and packets are silently dropped | a cut cable between two hosts
  system/hosts/two_hosts: limits hold across hosts and a partitioned worker is fenced out
22 is slow, so that every connection is busy | locks on the data being read
  worker/sending/leases/interleavings: a locked subscription holds up no outcome and is paused afterwards
  dashboard/api/outage: a read that takes too long is stopped with advice
23 has no connection left | a limit of four; none, before and during traffic; a worker that starts before its database
  system/chaos/shortages: a running worker delivers with no connections left
  system/chaos/shortages: status reports a worker that gets no connection for sending
  system/chaos/shortages: status and doctor report outcomes that cannot be recorded
  system/chaos/shortages: a worker that gets too few connections waits for them
  system/chaos/outage: a worker that starts before its database waits for it
24 has no disk left | a small file system that is filled from outside
  system/hosts/full_disk: acknowledged events are delivered after the disk was full
25 deadlocks, conflicts, waits for locks | two sessions in both orders
  publishing/publish_races: batches that share keys never deadlock
  publishing/publish_races: concurrent key under repeatable read is a serialization failure
  worker/sending/leases/interleavings: concurrent 410 outcomes do not block each other
26 keeps an old snapshot | a reader whose transaction stays open under load
  system/chaos/bloat: dead rows are vacuumed and index size per delivery stays bounded
27 is not vacuumed | an old snapshot keeps vacuum from removing dead rows
  system/chaos/bloat: dead rows are vacuumed and index size per delivery stays bounded
28 is migrated while workers run | by a later release, which shuts them out; a column changes its type
  worker/worker: worker that a later migration shuts out drains and says to upgrade
  worker/worker_faults: worker keeps delivering after columns are altered or added
29 has data that an older worker cannot read | a signature scheme and a payload of a later version
  worker/sending/known_failures: c07 unknown scheme or ciphertext version uses no attempt
30 is restored to an earlier moment | its files are copied, and put back while workers run
  system/chaos/restore: events sent after the backup are resent and processed once
  system/guest/copies: dump on another server sends nothing until it is confirmed
  system/guest/copies: restore under a running worker stops its claims at once
53 fails over to a standby | an immediate stop; the standby has every commit, or lacks the last ones
  system/chaos/failover: with a synchronous standby nothing acknowledged is lost
  system/chaos/failover: old holder is fenced out when failover reissues its fencing token
  system/chaos/failover: worker keeps delivering after failover loses its claim

# A receiver

31 hangs: on connecting, after the request, within the status line | raw sockets
  worker/transport/deadlines: incomplete response head at the deadline is a timeout
  worker/transport/early_responses: a success without reading or hanging up is a timeout
  worker/transport/reuse: the first failure drops the hosts idle connections
32 trickles headers, a body, a handshake or 1xx responses | a byte now and then, without end
  worker/transport/deadlines: status is kept when a slow body hits the deadline
  worker/transport/tls: a handshake that hangs or drips ends in time
  worker/transport/responses: a flood of interim answers is a bad response
33 resets the connection, anywhere | RST before, within and after the request
  worker/transport/concurrency: no request arrives twice however its connection dies
  worker/transport/connections: reset during the upload is reported as a reset
  worker/transport/early_responses: early 200 and close is a success with a note
  worker/sending/known_failures: c29 repeated connection resets dead letter after max attempts
34 speaks another protocol | SSH, HTTP/2, TLS on a plain port, and the reverse
  worker/transport/responses: invalid status line is a bad response
  worker/transport/tls: server without tls gets no payload
  worker/transport/tls: plain http to a tls port is a bad response
35 sends an endless response or a compression bomb | endless bodies, gzip, a redirect's body of 200 MB
  worker/transport/responses: endless body is truncated with bounded memory
  worker/transport/responses: gzip bomb is not decompressed
  worker/transport/responses: the body of a redirect is not read to its end
36 redirects: in a loop, to a metadata address, to an invalid URL | every 3xx
  worker/transport/responses: no redirect is followed
37 presents an invalid certificate | expired, for another host, self-signed, old TLS
  worker/transport/tls: expired mismatched or untrusted certificate is rejected
  worker/transport/tls: old versions of tls are refused
  worker/transport/tls: no common cipher is refused
38 has a name that does not resolve, or resolves to a forbidden address | no such name, a DNS timeout, private addresses
  worker/transport/dns: a name that does not exist is a dns failure
  worker/transport/deadlines: hanging dns lookup fails after its time budget
  worker/transport/dns: host is rejected if any of its addresses is forbidden
  worker/transport/dns: dns rebinding is caught by checking each lookup
39 hangs along with hundreds of others | receivers that never answer beside one that does
  worker/transport/concurrency: hanging requests run concurrently and delay no other receiver
  worker/sending/known_failures: c50 hanging receiver does not block another receiver
40 recovers with a large backlog | 503 for all, then 200
  system/chaos/ramp: backlog ramps up without delaying other subscriptions
43 responds with bytes that a text column cannot store | NULs, any bytes, hundreds of headers
  worker/transport/responses: bytes of any kind in headers can be stored
  worker/worker_faults: refused outcome blocks no others and its content is not logged
  dashboard/views/untrusted_responses: arbitrary response bytes are stored and shown escaped

# A source

54 a source freezes | SIGSTOP of the relay's session
  system/chaos/relay: frozen source delays no other source and is reconnected
55 our database loses events whose rows were relayed | a standby that lacks the last commits
  system/chaos/relay: kept outbox rows restore events lost in an asynchronous failover
56 the worker that relays it freezes, and wakes | SIGSTOP for longer than its lease, under load
  system/chaos/relay: another worker takes over a frozen workers source in order

# Keys and people

41 a payload is corrupted, or its key is missing | a flipped bit; a keyring without the key
  worker/worker: corrupted ciphertext is dead lettered without a request
  worker/worker: delivery is released without its key and sent once it is back
44 AWS KMS is down, slow or denies access | a local mock of KMS
  encryption/kms/wrapped_keys: cached keys keep working during a kms outage
  encryption/kms/wrapped_keys: a key that kms refuses to open is not replaced
  encryption/kms_errors: a timeout raises kms unavailable
45 a subscription changes while deliveries are pending | secret rotated, URL edited, removed
  worker/sending/changing_keys: retry is signed with the secrets valid when it is sent
  worker/sending/retry_cases: c122 retry uses and records the edited url
  worker/sending/known_failures: c46 removing a subscription dead letters retries and keeps trails
46 a bulk replay is started twice, and its page closed | in a browser
  system/browser/bulk_replay: two concurrent starts run the replay once
  system/browser/bulk_replay: replay continues with its page closed and stops when cancelled
59 a replay meets a slow or a still broken endpoint | answers that take seconds; 422 for all
  system/simulation/replays: replays with default options are paused resumed and cancelled
  system/simulation/replays: a replays broken and slow endpoints hold up no other

# Outages and holds
57 our proxy answers 503, or our resolver fails, for every host | two workers, six customers
  system/chaos/our_outages: failure of our proxy or resolver leaves no endpoint incident
58 a worker crashes during a hold | SIGKILL with requests in flight
  system/chaos/our_outages: a hold outlasts a crash with requests in flight
""")
"""Grouped by the component that fails. Each note says how the fault is injected."""


# Bugs in other projects, and the tests which show that Fencepost does not have them.
#
# Each is a public report, or a weakness that can be read in a project's source. Tests that were
# written for one have its number in their names: ``test_c04_…``.

CASES: Final = read("""
# Leases, crashes and restarts

1 an endpoint slower than the lease gets a duplicate from a second worker | svix/svix-webhooks#2181
  system/chaos/crashes: heartbeats keep the lease during a slow response
4 leases of a worker that left the registry are never found | procrastinate-org/procrastinate#1518
  system/chaos/interleavings: c04 leases are reclaimed even if the workers row is deleted
6 the heartbeat interval is longer than the lease | janbjorge/pgqueuer#323
  worker/sending/known_failures: c06 heartbeat interval is not configurable
7 an old worker discards jobs of a kind that it does not know | riverqueue/river#1105
  worker/sending/known_failures: c07 unknown scheme or ciphertext version uses no attempt
9 the job that recovers stalled jobs crashes and keeps its lock | procrastinate-org/procrastinate#1408
  system/chaos/interleavings: c09 a reaper killed at work leaves no lock behind
10 a long-running job is considered stalled only because of its age | hexpm/hexpm#1825
  system/chaos/crashes: heartbeats keep the lease during a slow response
11 a job delayed for longer than a lease is delivered repeatedly | celery/kombu#337
  worker/sending/known_failures: c11 a retry far ahead is made once and when it is due
13 a notification is lost, and the stored event is never sent | svix/svix-webhooks#1511
  worker/sending/fanout/notifications: listener polls and reconnects after losing its connection
  worker/sending/fanout/notifications: worker with doorbell off delivers without listen or notify
15 after a restart of the database workers look alive and do nothing | svix/svix-webhooks#1844
  system/chaos/outage: postgresql restart under load loses no acknowledged event
  dashboard/server/database_unavailable: dashboard reconnects when the database is back
17 heartbeats end when a worker begins to stop | rails/solid_queue#568
  system/chaos/interleavings: c17 a draining worker keeps its leases until its last answer
18 the service manager kills a worker before it has finished | graphile/worker#526
  project/systemd_units: c18 worker stop timeout exceeds the request deadline
19 a slow database delays heartbeats, and work is done twice | blehnen/DotNetWorkQueue#294
  system/chaos/interleavings: c19 worker with slow heartbeats loses its lease and is fenced out
22 a duplicate record makes its whole batch fail | hookdeck/outpost#953
  worker/sending/leases/interleavings: c22 duplicate outcome in a batch does not fail the batch
23 a delivery that waits for a free slot is considered lost | rmyndharis/OpenWA#1607
  system/chaos/interleavings: deliveries waiting for a slot are not sent twice
25 a whole batch runs under a lease that is sized for one job | reapit/foundations#10832
  system/chaos/interleavings: deliveries waiting for a slot are not sent twice
26 recovery stops after the first hundred jobs | dograh-hq/dograh#478
  worker/sending/known_failures: c26 five thousand expired leases are all reclaimed
27 a stale worker completes a job that another worker now holds | frain-dev/convoy, queue.go
  worker/sending/leases/leases: stale worker changes nothing and its fenced write is recorded
  worker/sending/leases/leases: writes require both the right worker and the right token

# Retries, pauses and fairness

29 retries never end, and none is recorded | frain-dev/convoy#1833
  worker/sending/known_failures: c29 repeated connection resets dead letter after max attempts
30 a malformed Retry-After raises an exception | urllib3/urllib3#1822
  deliveries/retry: invalid or past retry after is ignored
  deliveries/retry: parse retry after never raises
  deliveries/outcomes: two retry after headers are joined and so unreadable
32 a Retry-After that is a date is not understood | eth-cscs/pyfirecrest#118
  deliveries/retry: valid retry after is parsed and capped at a day
33 Retry-After is read on 429 and not on 503 | hook0/hook0, main.rs
  deliveries/outcomes: retry after counts on every status that is retried
  worker/worker: retry after is the minimum delay
35 a 410 is tried again for days | Standard Webhooks, status codes
  worker/worker: 422 dead letters the delivery and 410 pauses the subscription
  worker/sending/leases/settlements: a 410 pauses its subscription once and says why
36 a name that cannot be resolved ends a delivery | hookdeck/outpost#314
  worker/sending/retry_cases: c36 delivery succeeds once dns resolves again
37 a refused connection is not recorded as an attempt | hookdeck/outpost#828
  worker/sending/retry_cases: c37 each refused connection is recorded as a failed attempt
39 deliveries that failed together are all retried at the same time | hook0/hook0, documentation
  deliveries/retry: jitter spreads simultaneous retries evenly
41 subscriptions of one event share one retry | hookdeck/outpost#609
  worker/sending/known_failures: c41 deliveries of one event count their attempts independently
42 a second manual replay is dropped as a duplicate of the first | hookdeck/outpost#670
  worker/sending/retry_cases: c42 each replay by hand is a request and names its operator
43 a manual replay of a pending retry creates two retry schedules | hookdeck/outpost#144
  worker/sending/retry_cases: c43 manual retry does not start a second retry schedule
45 a restart resets the attempt count | nexoraorg/chenaikit#260
  system/chaos/interleavings: c45 worker restarts do not reset the attempt budget
46 an endpoint is deleted while deliveries wait for it | keygen-sh/keygen-api#139
  worker/sending/known_failures: c46 removing a subscription dead letters retries and keeps trails
47 events of a paused endpoint vanish | hookdeck/outpost#611
  worker/sending/known_failures: c47 paused deliveries wait for the resume and can be discarded
48 parallel failures pause an endpoint many times, or never | hookdeck/outpost#596
  health/pausing: the first failure after five days pauses once
  worker/sending/leases/interleavings: concurrent 410 outcomes do not block each other
50 one endpoint that hangs takes every slot | keygen-sh/keygen-api#771
  worker/sending/known_failures: c50 hanging receiver does not block another receiver
51 every failure sends an alert, so alerts get ignored | hookdeck/outpost#995
  health/alerts: lasting problem opens one alert that closes on recovery
  health/alerts: problem that returns quickly continues the open alert
52 an endpoint is disabled without a notification | ay-framework#182
  health/alerts: c52 pause after a 410 sends one alert event
  dashboard/views/bulk_progress: automatically paused replay shows its reason on every page
54 retries and attempts are mixed up, and one too many is made | formbricks/formbricks#9123
  worker/worker: delivery is dead lettered after exactly max attempts
56 it is undefined which statuses are retried | cvat-ai/cvat#10578
  deliveries/outcomes: 408 425 and 429 are retried
  deliveries/outcomes: other 4xx are not retried
  deliveries/outcomes: every 5xx is tried again
  deliveries/outcomes: subscription can override which statuses are retried

# Receivers and networks

57 a body that arrives a byte at a time never times out | psf/requests#3520
  worker/transport/deadlines: status is kept when a slow body hits the deadline
59 a small compressed response fills the memory | urllib3/urllib3#3745
  worker/transport/responses: gzip bomb is not decompressed
60 a body is read and stored, however large | hookdeck/outpost#974
  worker/transport/responses: endless body is truncated with bounded memory
61 a NUL in a response makes PostgreSQL reject the attempt's row | psycopg/psycopg2#1243
  dashboard/views/untrusted_responses: arbitrary response bytes are stored and shown escaped
62 a non-ASCII header breaks response parsing | hook0/hook0, f8c1659f
  worker/transport/responses: bytes of any kind in headers can be stored
64 the body of a 204 is read as the next response | encode/httpx#1474
  worker/transport/responses: body after a 204 does not corrupt the next response
65 a malformed header raises an exception | encode/httpx#1363
  worker/transport/responses: malformed header line is skipped and other headers are kept
  worker/transport/responses: oversized head or conflicting lengths are a bad response
66 a redirect is followed, or taken for a success | sourcegraph/sourcegraph-public-snapshot#46346
  worker/transport/responses: no redirect is followed
68 proxies and passwords of the environment are used | psf/requests#3929
  worker/transport/connections: proxy environment variables and netrc are ignored
69 a malformed host name raises an exception inside the HTTP client | psf/requests#5744
  subscriptions/urls: malformed or non http urls are rejected
  worker/transport/connections: invalid or forbidden url is rejected without connecting
71 a newline in a header value injects another header | rmyndharis/OpenWA#403
  subscriptions/custom_headers: invalid header values are rejected
  subscriptions/custom_headers: invalid header names are rejected
72 a custom header overrides the signature or Content-Length | open-mercato/open-mercato#2922
  subscriptions/custom_headers: reserved headers are refused in any case
73 an invalid header that was stored earlier crashes the worker | hook0/hook0, cf2e3ab6
  worker/worker: invalid stored url or header is rejected before sending
77 a private address in another notation passes the check | documenso/documenso#2901
  subscriptions/urls: internal obfuscated or malformed hosts are rejected
78 of several addresses only the first is checked | VibeNVR#297
  worker/transport/dns: host is rejected if any of its addresses is forbidden
80 certificate verification is never tested | postel-sh/postel#128
  worker/transport/tls: expired mismatched or untrusted certificate is rejected
  worker/transport/tls: old versions of tls are refused
  worker/transport/tls: server without tls gets no payload

# Payloads, signatures and keys

81 storing a payload changes it, and so its signature | hookdeck/outpost#718
  worker/worker: bytes arrive as they were published
83 NaN is accepted, and refused by receivers | salesagent#2084
  dashboard/api/bad_input: bad input is refused
84 one form of a payload is signed, and another sent | attendee#227
  system/acceptance/real_input: payloads arrive intact and signed including after a bulk replay
85 lengths are counted in characters instead of bytes | octokit#1155
  subscriptions/signing: every text body verifies
  receiver/verify: timestamp tolerance agrees with the official libraries
87 very small payloads have wrong signatures | svix/svix-webhooks#742
  subscriptions/signing: every text body verifies
  publishing/publish_sql: arguments at their limits are accepted
89 an old secret still signs after it has expired | svix/svix-webhooks#614
  subscriptions/subscriptions: rotation keeps the old secret signing for the overlap
  worker/sending/signatures_sent: signatures verify throughout two secret rotations
91 a retry is signed with the secret of its first attempt | ay-framework#407
  worker/sending/changing_keys: retry is signed with the secrets valid when it is sent
92 a new key leaves some tables unreadable | windmill-labs/windmill#11218
  cli/keys: after rotation all data decrypts with only the new keys
  cli/keys: interrupted rotation is completed by a second run
93 a missing key falls back to a hard-coded one | textbee/textbee#316
  settings/settings: missing secrets are reported together with how to create them
  settings/settings: a secret file that others can read is refused
94 a missing key is taken for a failure of the endpoint | paytaca/watchtower-cash#460
  worker/worker: delivery is released without its key and sent once it is back
  worker/sending/changing_keys: without its key a delivery waits and uses no attempt
96 a payload is re-encoded before it is sent | frain-dev/convoy, dispatcher.go
  dashboard/api/publish: the content type is kept as it was sent
  worker/worker: bytes arrive as they were published

# PostgreSQL as a queue

97 two concurrent requests with one idempotency key are both accepted | frain-dev/convoy#2747
  publishing/publish_races: concurrent publishes with one key create one event
99 a payload too large for NOTIFY makes its insert fail | oban-bg/oban#791
  worker/sending/retry_cases: c99 large payload and 1000 events in one commit are delivered
100 the LISTEN connection is lost, and the worker never wakes | QueueClassic/queue_classic#184
  worker/sending/fanout/notifications: notify counts as broken when no test notification arrives
  store/pooler: notify listener does not listen through the pooler
101 an old transaction keeps dead rows, and claims get slow | NikolayS/pgque, benchmarks
  system/chaos/bloat: dead rows are vacuumed and index size per delivery stays bounded
102 claims slow down as finished jobs accumulate | riverqueue/river#59
  worker/sending/leases/plans: no plan reads a table or a whole index
103 an idempotency key silently expires and creates another event | hookdeck/outpost#520
  publishing/publish_races: idempotency key is reusable after a concurrent delete

# Replays and history

104 a bulk action affects rows outside its filter | bensheldon/good_job#578
  deliveries/bulk/requeue: replay requeues only the matching deliveries
106 a bulk action affects only one page | oban-bg/oban#1104
  system/browser/replay: replaying all matches requires typing the exact count
108 a replay that is pressed twice sends twice | Xconfess/Xconfess#885
  deliveries/single_actions: second replay is a conflict that names the first operator
  deliveries/single_actions: concurrent replays requeue a delivery once
  deliveries/bulk/replay_step: starting a replay twice is idempotent
110 a bulk replay delays new events | Hookdeck, bulk retry
  worker/sending/leases/claims: replays get a fifth of the slots beside live deliveries
  deliveries/bulk/replay_step: replay rate applies per subscription
112 a timeline's duration keeps growing after its end, or is counted twice | riverqueue/riverui#364
  deliveries/segments: segments cover the time between rows without gaps
114 a filter by time is off by the reader's zone | rails/mission_control-jobs#278
  system/browser/pages: c114 displayed local time works as a filter value
  deliveries/filters: a moment without an offset is utc
115 untrusted text runs as a script | CVE-2024-32887, Sidekiq
  dashboard/views/pages: html in names and queries is escaped
  dashboard/views/untrusted_responses: arbitrary response bytes are stored and shown escaped
  dashboard/views/dlq: csv cell that looks like a formula is escaped
116 a refresh changes the row that an open confirmation applies to | sidekiq/sidekiq#6768
  system/browser/selection: c116 new dead letters do not change an open replay draft
117 open tabs use up the connections of the browser, and pages hang | bigskysoftware/htmx#2510
  system/browser/streams: c117 twelve tabs do not exhaust the browsers connections
118 open streams use up the threads of the server | benoitc/gunicorn#1186
  system/browser/streams: streams over the limit get 503 and pages fall back to polling
120 a search through all errors takes the dashboard down | bensheldon/good_job#1769
  dashboard/views/search: empty result explains which fields were searched
  dashboard/server/database_unavailable: query timeout gets 503 with advice to narrow the range
122 an attempt shows the current URL instead of the one that it used | frain-dev/convoy#2793
  worker/sending/retry_cases: c122 retry uses and records the edited url
123 retention empties one table, and others grow | svix/svix-webhooks#1933
  history/retention: old finished event is deleted with all its rows
124 erased data survives in copies | the-momentum/open-wearables#1610
  history/erasure: erasure deletes payload and responses and keeps the trail
126 a negative number wraps around to a huge one | hook0/hook0, 59bbe4e9
  dashboard/metrics: c126 no metric is negative after the clock is set back
127 each scrape reads a whole table | frain-dev/convoy#2807
  history/list_plans: c127 metrics scrape scans neither a table nor the whole dlq
128 one row that cannot be replayed fails the bulk action, and is not named | riverqueue/riverui#623
  deliveries/bulk/requeue: replay skips deliveries changed or added after the draft
129 an action that is invalid in the current state causes a crash | bensheldon/good_job#1624
  deliveries/single_actions: new or leased delivery cannot be replayed
  dashboard/views/actions: replaying a delivery in flight gets 409 with its state
131 history can be edited, and actions leave no trace | Pulsefy/Soter#945
  system/acceptance/refusals: neither superuser nor worker can falsify a delivery
  deliveries/single_actions: successful actions are audited once and conflicts are not
""")
"""Grouped by subject. Each note says where the bug was found."""
