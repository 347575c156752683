"""A simulated mail platform: tenants take turns, their campaigns do within them, and each mail is for a domain."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from celeriac._core.limits.lanes import SUBLANE_HEADER, lane_of, rule_sublane
from celeriac._core.model.calls.call import Call
from celeriac._core.model.calls.policy import KeyArgument, LaneRule, SharedLimit, TaskLimits, TaskPolicy
from celeriac._core.wire.protocol2 import encode_call
from support.simulated_lanes import KEY, Cluster

DOMAIN = (KeyArgument("domain", 2),)
BY_CAMPAIGN = LaneRule(KEY, is_ordered=False, then_by=(KeyArgument("campaign", 3),))


class Start(NamedTuple):
    at: float
    tenant: str
    number: int
    domain: str
    campaign: str


def provider(per_s, **options):
    return SharedLimit("provider", interval_s=1 / per_s, **options)


def domains(per_s, **options):
    return SharedLimit("domain", interval_s=1 / per_s, by=DOMAIN, **options)


LOCK = SharedLimit("lock", concurrency_max=1, by=DOMAIN)


class MailCluster(Cluster):
    def __init__(self, limits, nodes=1, run_s=0.002, weights=None, **policy):
        task = TaskPolicy("mail", limits=TaskLimits(shared=tuple(limits)), lane=BY_CAMPAIGN)
        super().__init__([task], nodes, run_s, **policy)
        self.began_at = self.clock.monotonic()
        for node in self.nodes if weights else ():
            node.weigh(weights)

    def mail(self, tenant, to, campaign="news", **options):
        """Send a mail to each of these domains, and return their numbers."""
        calls = []
        for domain in to:
            args = (tenant, next(self.ids), domain, campaign)
            lane = lane_of(self.tasks["mail"], args, {})
            headers = {SUBLANE_HEADER: rule_sublane(BY_CAMPAIGN, args, {})}
            calls.append(
                Call(id=str(args[1]), task="mail", queue="q", args=args, lane=lane, headers=headers, **options)
            )
        self.broker.publish(list(map(encode_call, calls)))
        return [call.args[1] for call in calls]

    def sent(self, since_s=0.0):
        """Return the starts from this many seconds after the beginning."""
        starts = [Start(at - self.began_at, *call) for at, what, _, *call in self.log if what == "+"]
        return [start for start in starts if start.at >= since_s]

    def most_in_one_domain(self):
        """Return the highest number of mails for one domain that have run at once."""
        running, most = Counter(), 0
        for _, what, _, _, _, domain, _ in self.log:
            running[domain] += 1 if what == "+" else -1
            most = max(most, running[domain])
        return most
