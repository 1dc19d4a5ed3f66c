"""Catalogues of faults and of other projects' bugs, with the tests that reproduce them.

::

    # A worker
    6 killed after the outcome | SIGKILL at the moment `settled`
      system/chaos/crashes: killed after the outcome nothing more is sent

is a subject, a trial with its number and a note, and ``tests/system/chaos/test_crashes.py`` with its
``test_killed_after_the_outcome_nothing_more_is_sent``. ``not tried:`` says why there is no test.
"""

# ruff: noqa: E501 - a test's name stays on one line

from __future__ import annotations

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
  system/chaos/statements: killed within a statement it happens whole or not at all
2 killed after its claim | SIGKILL at the moment `claimed`
  system/chaos/crashes: killed before attempted no attempt is used
3 killed before the request leaves | SIGKILL at the moment `attempted`
  system/chaos/crashes: killed before the request left the receiver sees one
4 killed while waiting for a response | SIGKILL with five requests open
  system/chaos/interleavings: c04 leases come back without their workers row
5 killed after the response, before the outcome is recorded | SIGKILL at the moment `answered`
  system/chaos/crashes: killed after attempted the attempt is given back and the duplicate is told
6 killed after the outcome | SIGKILL at the moment `settled`
  system/chaos/crashes: killed after the outcome nothing more is sent
7 killed within a batch | SIGKILL while heartbeats or outcomes are written and not committed
  system/chaos/statements: killed within a statement it happens whole or not at all
8 killed within a fan-out | SIGKILL while an event's deliveries are written and not committed
  system/chaos/statements: killed within a statement it happens whole or not at all
9 API killed between commit and response | its process exits at that point
  dashboard/api/client: an answer lost with its server publishes once
10 frozen for longer than its lease | SIGSTOP, another worker, SIGCONT
  system/chaos/crashes: a stopped worker is fenced out and its delivery stays the others
  system/chaos/crashes: a worker stopped between claim and request sends nothing it has lost
11 frozen just before it sends a request | SIGSTOP at the moment `attempted`
  system/chaos/interleavings: a request that was about to leave stays when its lease is over
  system/chaos/exactly_once: a request of a worker that was fenced out changes nothing
12 all workers frozen | SIGSTOP for longer than a lease, with requests open
  system/chaos/stalls: when all workers slept nothing is lost and limits hold
  system/chaos/interleavings: a worker that slept alone keeps what it holds
  system/chaos/crashes: a request that times out while its worker is frozen uses no attempt
13 its heartbeat dies, hangs or is slow | the thread ends or waits for ever; a trigger that sleeps
  system/chaos/stalls: a worker without heartbeats claims nothing more and loses what it has
  system/chaos/interleavings: c19 a worker whose heartbeats are too slow writes nothing it has lost
14 its claim thread hangs while heartbeats continue | the thread waits for ever at the moment `claimed`
  system/chaos/stalls: what a hanging worker has claimed is not kept for ever
  worker/service_manager: a loop that hangs is not vouched for
42 a payload crashes every worker that claims it | SIGKILL whenever it is claimed
  system/chaos/crashes: what kills its worker every time ends as a crash loop and its neighbours live
47 told to stop: idle, busy, twice, without a database | SIGTERM
  system/chaos/crashes: a drain ends with 0 and a second signal leaves at once
  system/chaos/interleavings: c17 a draining worker keeps its leases until its last answer
  worker/worker_faults: a drain ends what an outage left in hand
  worker/worker_faults: a drain without a database ends well when nothing is held
48 out of descriptors, threads or memory | limits of the process; SIGKILL, as for memory
  system/chaos/shortages: without descriptors no attempt is used
  worker/transport/local_faults: no thread to send with
  cli/worker_processes: one that is killed is started again and its work is taken over
49 its log's disk is full | standard error becomes `/dev/full`
  system/chaos/shortages: a log that takes nothing more stops no delivery
50 two workers have the same name | as on a machine that was cloned
  system/chaos/clocks: workers of one name and wrong clocks sign and lease by the databases
51 a call blocks all of its threads | for longer than a lease
  system/chaos/stalls: a process that lets none of its threads run is fenced out

# A clock

15 a worker's clock is an hour off | set while it runs
  system/chaos/clocks: workers of one name and wrong clocks sign and lease by the databases
16 the database's clock jumps by an hour | ahead, and back
  system/chaos/clocks: the databases clock may jump
52 a clock jumps while people log in | the database's, by which sessions end
  access/logins: a session ends when it idles and after half a day

# PostgreSQL

17 crashes under load | an immediate stop, with fsync; started again
  system/chaos/outage: postgresql stopped under load
  system/chaos/soak: nothing is lost under random faults
18 restarts under load | a fast stop; started again
  system/chaos/outage: postgresql stopped under load
19 terminates sessions repeatedly | `pg_terminate_backend` at random moments
  system/chaos/storm: a storm breaks no rule
  system/chaos/soak: nothing is lost under random faults
20 commits, but the result is lost | a proxy drops the connection before each statement's result
  worker/sending/lost_answers: a lost answer costs no delivery and sends none twice
  worker/sending/lost_answers: a fan out whose commit was not answered happened once
  worker/sending/lost_answers: a reaper whose answer was lost has reaped once
  dashboard/api/outage: a session that dies under a request leaves nothing behind
21 is unreachable, and packets are silently dropped | a cut cable between two hosts
  system/hosts/two_hosts: together they keep limits and one that is cut off is fenced out
22 is slow, so that every connection is busy | locks on the data being read
  worker/leases/interleavings: a locked subscription holds up no outcome and is paused afterwards
  dashboard/api/outage: a read that takes too long is stopped with advice
23 has no connection left | a limit of four; a worker that starts before its database
  system/chaos/shortages: a worker that gets too few connections waits for them
  system/chaos/outage: a worker that starts before its database waits for it
24 has no disk left | a small file system that is filled from outside
  system/hosts/full_disk: what was acknowledged before a disk was full arrives
25 deadlocks, conflicts, waits for locks | two sessions in both orders
  publishing/publish_races: batches that share keys never deadlock
  publishing/publish_races: repeatable read refuses a key it cannot see
  worker/leases/interleavings: two workers that hear the same two 410s never wait for each other
26 keeps an old snapshot | a reader whose transaction stays open under load
  system/chaos/bloat: dead rows go and indexes stay under twice their size
27 is not vacuumed | an old snapshot keeps vacuum from removing dead rows
  system/chaos/bloat: dead rows go and indexes stay under twice their size
28 is migrated while workers run | by every revision since 0.5.0; a column changes its type
  system/chaos/upgrade: an earlier worker goes on and either takes over from the other
  worker/worker_faults: a column that changes its type is taken as it is
29 has data that an older worker cannot read | a signature scheme and a payload of a later version
  worker/sending/cases: c07 what this version does not know is left to one that does
30 is restored to an earlier moment | its files are copied, and put back while workers run
  system/chaos/restore: after a restore what was sent since then comes again and is paid once
53 fails over to a standby | an immediate stop; the standby has every commit, or lacks the last ones
  system/chaos/failover: with a synchronous standby nothing acknowledged is lost
  system/chaos/failover: a token that was lost with the primary opens nothing to its first holder
  system/chaos/failover: a worker that gets its lost token again delivers and goes on

# A receiver

31 hangs: on connecting, after the request, within the status line | raw sockets
  worker/transport/deadlines: no head in time is a timeout
  worker/transport/early_responses: a success without reading or hanging up is a timeout
  worker/transport/reuse: the first failure drops the hosts idle connections
32 trickles headers, a body, a handshake or 1xx responses | a byte now and then, without end
  worker/transport/deadlines: a dripping body leaves the status
  worker/transport/tls: a handshake that hangs or drips ends in time
  worker/transport/answers: a flood of interim answers is a bad response
33 resets the connection, anywhere | RST before, within and after the request
  worker/transport/crowds: no request arrives twice however its connection dies
  worker/transport/connections: a reset before the request was read is reset
  worker/transport/early_responses: a receiver that hangs up after its success is named
  worker/sending/cases: c29 a receiver that resets for ever is given up after its budget
34 speaks another protocol | SSH, HTTP/2, TLS on a plain port, and the reverse
  worker/transport/answers: what is no status line is a bad response
  worker/transport/tls: what does not speak tls gets no payload
  worker/transport/tls: plain http to a tls port is a bad response
35 sends an endless response or a compression bomb | endless bodies, gzip, a redirect's body of 200 MB
  worker/transport/answers: of an endless body 64 kilobytes are read
  worker/transport/answers: a gzip bomb stays what it is on the wire
  worker/transport/answers: the body of a redirect is not read to its end
36 redirects: in a loop, to a metadata address, to an invalid URL | every 3xx
  worker/transport/answers: no redirect is followed
37 presents an invalid certificate | expired, for another host, self-signed, old TLS
  worker/transport/tls: a certificate out of order is refused
  worker/transport/tls: old versions of tls are refused
  worker/transport/tls: no common cipher is refused
38 has a name that does not resolve, or resolves to a forbidden address | no such name, a DNS timeout, private addresses
  worker/transport/names: a name that does not exist is a dns failure
  worker/transport/deadlines: a look up that hangs ends with its budget
  worker/transport/names: one forbidden address refuses the whole answer
  worker/transport/names: a name that is rebound between two look ups is judged each time
39 hangs along with hundreds of others | receivers that never answer beside one that does
  worker/transport/crowds: receivers that hang get their requests at once and delay no other
  worker/sending/cases: c50 one that hangs leaves room to another
40 recovers with a large backlog | 503 for all, then 200
  system/chaos/ramp: a backlog ramps up and delays nobody else
43 responds with bytes that a text column cannot store | NULs, any bytes, hundreds of headers
  worker/transport/answers: bytes of any kind in headers can be stored
  worker/worker_faults: a row that is refused costs no other and is not logged
  dashboard/views/hostile_answers: any bytes of an answer are kept and shown as text

# A source

54 a source freezes | SIGSTOP of the relay's session
  system/chaos/relay: a frozen source delays no other and says so
55 our database loses events whose rows were relayed | a standby that lacks the last commits
  system/chaos/relay: kept rows bring back what an asynchronous failover has lost
56 the worker that relays it freezes, and wakes | SIGSTOP for longer than its lease, under load
  system/chaos/relay: a worker that freezes under load hands over and breaks no order

# Keys and people

41 a payload is corrupted, or its key is missing | a flipped bit; a keyring without the key
  worker/worker: a harmed ciphertext never leaves
  worker/worker: a missing key releases and the key delivers
44 AWS KMS is down, slow or denies access | a local mock of KMS
  encryption/kms/wrapped_keys: what is here serves while kms is away
  encryption/kms/wrapped_keys: a key that kms refuses to open is not replaced
  encryption/kms_errors: a timeout is waited for
45 a subscription changes while deliveries are pending | secret rotated, URL edited, removed
  worker/sending/changing_keys: a pending retry is signed with the secrets of its own moment
  worker/sending/retry_cases: c122 a retry goes to the url of its own moment and says so
  worker/sending/cases: c46 a removed subscription ends what waits and keeps its history
46 a bulk replay is started twice, and its page closed | in a browser
  system/browser/bulk_replay: two starts at once are one replay
  system/browser/bulk_replay: it goes on without its page and ends when told to

# Outages and holds
57 our proxy answers 503, or our resolver fails, for every host | two workers, six customers
  system/chaos/our_outages: a failing route of ours is blamed on no customer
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
  system/chaos/crashes: a slow answer outlives its lease by heartbeats
4 leases of a worker that left the registry are never found | procrastinate-org/procrastinate#1518
  system/chaos/interleavings: c04 leases come back without their workers row
6 the heartbeat interval is longer than the lease | janbjorge/pgqueuer#323
  worker/sending/cases: c06 there is no heartbeat to set wrong
7 an old worker discards jobs of a kind that it does not know | riverqueue/river#1105
  worker/sending/cases: c07 what this version does not know is left to one that does
9 the job that recovers stalled jobs crashes and keeps its lock | procrastinate-org/procrastinate#1408
  system/chaos/interleavings: c09 a reaper killed at work leaves no lock behind
10 a long-running job is considered stalled only because of its age | hexpm/hexpm#1825
  system/chaos/crashes: a slow answer outlives its lease by heartbeats
11 a job delayed for longer than a lease is delivered repeatedly | celery/kombu#337
  worker/sending/cases: c11 a retry far ahead is made once and when it is due
13 a notification is lost, and the stored event is never sent | svix/svix-webhooks#1511
  publishing/notifications: a bell that breaks is not trusted and nobody sleeps on
  publishing/notifications: without a doorbell nobody listens and nobody is asked to ring
15 after a restart of the database workers look alive and do nothing | svix/svix-webhooks#1844
  system/chaos/outage: postgresql stopped under load
  dashboard/server/database_away: a server that comes back is used again
17 heartbeats end when a worker begins to stop | rails/solid_queue#568
  system/chaos/interleavings: c17 a draining worker keeps its leases until its last answer
18 the service manager kills a worker before it has finished | graphile/worker#526
  project/systemd_units: c18 a worker has the time to finish what it has sent
19 a slow database delays heartbeats, and work is done twice | blehnen/DotNetWorkQueue#294
  system/chaos/interleavings: c19 a worker whose heartbeats are too slow writes nothing it has lost
22 a duplicate record makes its whole batch fail | hookdeck/outpost#953
  worker/leases/interleavings: c22 the same outcome twice in one batch costs no other
23 a delivery that waits for a free slot is considered lost | rmyndharis/OpenWA#1607
  system/chaos/interleavings: what waits for a slot is never sent twice
25 a whole batch runs under a lease that is sized for one job | reapit/foundations#10832
  system/chaos/interleavings: what waits for a slot is never sent twice
26 recovery stops after the first hundred jobs | dograh-hq/dograh#478
  worker/sending/cases: c26 five thousand expired leases all come back
27 a stale worker completes a job that another worker now holds | frain-dev/convoy, queue.go
  worker/leases/leases: a stale worker writes nothing and is noted
  worker/leases/leases: each part of a lease is asked for

# Retries, pauses and fairness

29 retries never end, and none is recorded | frain-dev/convoy#1833
  worker/sending/cases: c29 a receiver that resets for ever is given up after its budget
30 a malformed Retry-After raises an exception | urllib3/urllib3#1822
  deliveries/retry: unreadable and past values are ignored
  deliveries/retry: no value makes it raise
  deliveries/outcomes: two retry after headers are joined and so unreadable
32 a Retry-After that is a date is not understood | eth-cscs/pyfirecrest#118
  deliveries/retry: readable values are read and clamped
33 Retry-After is read on 429 and not on 503 | hook0/hook0, main.rs
  deliveries/outcomes: retry after counts on every status that is retried
  worker/worker: retry after is a floor
35 a 410 is tried again for days | Standard Webhooks, status codes
  worker/worker: what no retry mends is dead at once and 410 pauses
  worker/leases/settlements: a 410 pauses its subscription once and says why
36 a name that cannot be resolved ends a delivery | hookdeck/outpost#314
  worker/sending/retry_cases: c36 a name that comes back is delivered to after its failures
37 a refused connection is not recorded as an attempt | hookdeck/outpost#828
  worker/sending/retry_cases: c37 a closed port uses attempts and each is told
39 deliveries that failed together are all retried at the same time | hook0/hook0, documentation
  deliveries/retry: jitter spreads what failed together
41 subscriptions of one event share one retry | hookdeck/outpost#609
  worker/sending/cases: c41 three subscriptions of one event fail each for itself
42 a second manual replay is dropped as a duplicate of the first | hookdeck/outpost#670
  worker/sending/retry_cases: c42 each replay by hand is a request and names its operator
43 a manual replay of a pending retry creates two retry schedules | hookdeck/outpost#144
  worker/sending/retry_cases: c43 one sent now by hand has one schedule afterwards
45 a restart resets the attempt count | nexoraorg/chenaikit#260
  system/chaos/interleavings: c45 restarts begin no new budget
46 an endpoint is deleted while deliveries wait for it | keygen-sh/keygen-api#139
  worker/sending/cases: c46 a removed subscription ends what waits and keeps its history
47 events of a paused endpoint vanish | hookdeck/outpost#611
  worker/sending/cases: c47 what is published while paused is held and stays in peoples hands
48 parallel failures pause an endpoint many times, or never | hookdeck/outpost#596
  health/pausing: the first failure after five days pauses once
  worker/leases/interleavings: two workers that hear the same two 410s never wait for each other
50 one endpoint that hangs takes every slot | keygen-sh/keygen-api#771
  worker/sending/cases: c50 one that hangs leaves room to another
51 every failure sends an alert, so alerts get ignored | hookdeck/outpost#995
  health/alerts: what lasts opens one alert that closes when it is well
  health/alerts: what comes back before it was well for long is the same alert
52 an endpoint is disabled without a notification | ay-framework#182
  health/alerts: c52 one that pauses itself is told once to who asked
  dashboard/views/bulk_progress: one that paused itself says why wherever it is shown
54 retries and attempts are mixed up, and one too many is made | formbricks/formbricks#9123
  worker/worker: the budget ends in the dlq after exactly as many requests
56 it is undefined which statuses are retried | cvat-ai/cvat#10578
  deliveries/outcomes: three 4xx are tried again
  deliveries/outcomes: other 4xx are not
  deliveries/outcomes: every 5xx is tried again
  deliveries/outcomes: a subscription overrides the lists

# Receivers and networks

57 a body that arrives a byte at a time never times out | psf/requests#3520
  worker/transport/deadlines: a dripping body leaves the status
59 a small compressed response fills the memory | urllib3/urllib3#3745
  worker/transport/answers: a gzip bomb stays what it is on the wire
60 a body is read and stored, however large | hookdeck/outpost#974
  worker/transport/answers: of an endless body 64 kilobytes are read
61 a NUL in a response makes PostgreSQL reject the attempt's row | psycopg/psycopg2#1243
  dashboard/views/hostile_answers: any bytes of an answer are kept and shown as text
62 a non-ASCII header breaks response parsing | hook0/hook0, f8c1659f
  worker/transport/answers: bytes of any kind in headers can be stored
64 the body of a 204 is read as the next response | encode/httpx#1474
  worker/transport/answers: a body that nobody expected poisons nothing
65 a malformed header raises an exception | encode/httpx#1363
  worker/transport/answers: a line that is no header hides none of the others
  worker/transport/answers: a head beyond all measure or sense is a bad response
66 a redirect is followed, or taken for a success | sourcegraph/sourcegraph-public-snapshot#46346
  worker/transport/answers: no redirect is followed
68 proxies and passwords of the environment are used | psf/requests#3929
  worker/transport/connections: no proxy netrc or environment has a say
69 a malformed host name raises an exception inside the HTTP client | psf/requests#5744
  subscriptions/urls: what is no url of an endpoint is refused
  worker/transport/connections: a url that should never have been stored is refused
71 a newline in a header value injects another header | rmyndharis/OpenWA#403
  subscriptions/custom_headers: values that cannot be sent as they are are refused
  subscriptions/custom_headers: names that are no tokens are refused
72 a custom header overrides the signature or Content-Length | open-mercato/open-mercato#2922
  subscriptions/custom_headers: reserved headers are refused in any case
73 an invalid header that was stored earlier crashes the worker | hook0/hook0, cf2e3ab6
  worker/worker: what was written past the checks is refused when it is sent
77 a private address in another notation passes the check | documenso/documenso#2901
  subscriptions/urls: hosts that hide or cannot be looked up are refused
78 of several addresses only the first is checked | VibeNVR#297
  worker/transport/names: one forbidden address refuses the whole answer
80 certificate verification is never tested | postel-sh/postel#128
  worker/transport/tls: a certificate out of order is refused
  worker/transport/tls: old versions of tls are refused
  worker/transport/tls: what does not speak tls gets no payload

# Payloads, signatures and keys

81 storing a payload changes it, and so its signature | hookdeck/outpost#718
  worker/worker: bytes arrive as they were published
83 NaN is accepted, and refused by receivers | salesagent#2084
  dashboard/api/bad_input: bad input is refused
84 one form of a payload is signed, and another sent | attendee#227
  system/acceptance/real_input: every byte arrives signed and what failed arrives after a bulk replay
85 lengths are counted in characters instead of bytes | octokit#1155
  subscriptions/signing: every text body verifies
  receiver/verify: the libraries judge alike
87 very small payloads have wrong signatures | svix/svix-webhooks#742
  subscriptions/signing: every text body verifies
  publishing/publish_sql: what is at the border is taken in
89 an old secret still signs after it has expired | svix/svix-webhooks#614
  subscriptions/subscriptions: rotation keeps the old secret signing for the overlap
  worker/sending/signatures_sent: it is accepted throughout a double rotation
91 a retry is signed with the secret of its first attempt | ay-framework#407
  worker/sending/changing_keys: a pending retry is signed with the secrets of its own moment
92 a new key leaves some tables unreadable | windmill-labs/windmill#11218
  cli/keys: everything opens with the new keys alone
  cli/keys: a rotation that was killed is run again
93 a missing key falls back to a hard-coded one | textbee/textbee#316
  settings/settings: what a program needs is asked for at once and says how to make it
  settings/settings: a secret file that others can read is refused
94 a missing key is taken for a failure of the endpoint | paytaca/watchtower-cash#460
  worker/worker: a missing key releases and the key delivers
  worker/sending/changing_keys: without its key a delivery waits and uses no attempt
96 a payload is re-encoded before it is sent | frain-dev/convoy, dispatcher.go
  dashboard/api/ingest: the content type is kept as it was sent
  worker/worker: bytes arrive as they were published

# PostgreSQL as a queue

97 two concurrent requests with one idempotency key are both accepted | frain-dev/convoy#2747
  publishing/publish_races: fifty at once are one event
99 a payload too large for NOTIFY makes its insert fail | oban-bg/oban#791
  worker/sending/retry_cases: c99 neither size nor number keeps an event from its signal
100 the LISTEN connection is lost, and the worker never wakes | QueueClassic/queue_classic#184
  publishing/notifications: a bell that is not heard is not trusted
  store/pooler: the bell does not listen through a pooler
101 an old transaction keeps dead rows, and claims get slow | NikolayS/pgque, benchmarks
  system/chaos/bloat: dead rows go and indexes stay under twice their size
102 claims slow down as finished jobs accumulate | riverqueue/river#59
  worker/leases/plans: no plan reads a table or a whole index
103 an idempotency key silently expires and creates another event | hookdeck/outpost#520
  publishing/publish_races: a key is free again once its event is removed

# Replays and history

104 a bulk action affects rows outside its filter | bensheldon/good_job#578
  deliveries/bulk/requeue: all that match are sent again and nothing else
106 a bulk action affects only one page | oban-bg/oban#1104
  system/browser/replay: all that match are replayed behind an exact count
108 a replay that is pressed twice sends twice | Xconfess/Xconfess#885
  deliveries/single_actions: pressed twice it is replayed once and says by whom
  deliveries/single_actions: two operators at once replay a delivery once
  deliveries/bulk/replay_step: started twice it is one replay
110 a bulk replay delays new events | Hookdeck, bulk retry
  worker/leases/claims: replays get a fifth and the live ones the rest
  deliveries/bulk/replay_step: the rate is that of each subscription
112 a timeline's duration keeps growing after its end, or is counted twice | riverqueue/riverui#364
  deliveries/segments: the parts follow each other and fill the time
114 a filter by time is off by the reader's zone | rails/mission_control-jobs#278
  system/browser/pages: c114 a time that is shown filters by that moment
  deliveries/filters: a moment without an offset is utc
115 untrusted text runs as a script | CVE-2024-32887, Sidekiq
  dashboard/views/pages: hostile text is shown and not run
  dashboard/views/hostile_answers: any bytes of an answer are kept and shown as text
  dashboard/views/dlq: no cell is a formula
116 a refresh changes the row that an open confirmation applies to | sidekiq/sidekiq#6768
  system/browser/selection: c116 what comes in changes neither the question nor whom it is about
117 open tabs use up the connections of the browser, and pages hang | bigskysoftware/htmx#2510
  system/browser/streams: c117 a dozen tabs are opened and looked through
118 open streams use up the threads of the server | benoitc/gunicorn#1186
  system/browser/streams: the others are refused and poll and pages answer
120 a search through all errors takes the dashboard down | bensheldon/good_job#1769
  dashboard/views/search: what is nothing says what was looked at
  dashboard/server/database_away: a slow query is stopped and says what to do
122 an attempt shows the current URL instead of the one that it used | frain-dev/convoy#2793
  worker/sending/retry_cases: c122 a retry goes to the url of its own moment and says so
123 retention empties one table, and others grow | svix/svix-webhooks#1933
  history/retention: what is finished and old goes with all that belongs to it
124 erased data survives in copies | the-momentum/open-wearables#1610
  history/erasure: payload and answers go and the trail stays
126 a negative number wraps around to a huge one | hook0/hook0, 59bbe4e9
  dashboard/metrics: c126 no number falls below nothing
127 each scrape reads a whole table | frain-dev/convoy#2807
  history/list_plans: c127 a scrape reads neither a table nor all that is dead
128 one row that cannot be replayed fails the bulk action, and is not named | riverqueue/riverui#623
  deliveries/bulk/requeue: rows that left their state are skipped and later ones left alone
129 an action that is invalid in the current state causes a crash | bensheldon/good_job#1624
  deliveries/single_actions: what is on its way is not replayed
  dashboard/views/actions: what changed meanwhile is said
131 history can be edited, and actions leave no trace | Pulsefy/Soter#945
  system/acceptance/refusals: neither superuser nor worker can falsify a delivery
  deliveries/single_actions: every action is logged once and none that was refused
""")
"""Grouped by subject. Each note says where the bug was found."""
