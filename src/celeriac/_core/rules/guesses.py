"""Names that people give to an option, most of them from other task queues, and the options that they mean.

They cause only a warning, because an application may have given such a name a meaning of its own.
"""

from __future__ import annotations

import re
from functools import lru_cache

_UNIT = r"(_(s|secs?|seconds|ms))?"

_GUESSES = (
    (rf"((job|task|run|hard|execution)_)?time_?out{_UNIT}|max_(run_?time|duration|time){_UNIT}", ("time_limit",)),
    (r"time_limit_(s|secs?|seconds|ms)|(hard|task)_time_limit|hard_limit", ("time_limit",)),
    (rf"soft_(time_?out|limit){_UNIT}|task_soft_time_limit", ("soft_time_limit",)),
    (r"(max(imum)?_|num_|n_)?(retry|attempts?|tries)|((maximum|num|n)_)?retries", ("max_retries",)),
    (r"retry_(count|limit|times|max|attempts)", ("max_retries",)),
    (r"(auto_?)?retry_(on|when|if)(_(errors?|exceptions?))?|(auto_)?retry_for|retry_exceptions", ("autoretry_for",)),
    (r"auto_?retry", ("autoretry_for",)),
    (r"(no|dont|never)_retry_(on|for)", ("dont_autoretry_for",)),
    (rf"retry_(delay|wait|interval|after|countdown){_UNIT}", ("default_retry_delay",)),
    (r"(min_|exponential_)?backoff(_factor)?", ("retry_backoff",)),
    (r"max_(retry_)?backoff|backoff_max|max_retry_delay", ("retry_backoff_max",)),
    (r"jitter", ("retry_jitter",)),
    (r"cron(tab)?|periodic|(run_)?every|scheduled", ("schedule",)),
    (r"queue_name|task_queue", ("queue",)),
    (r"(task|actor|job)_name", ("name",)),
    (r"rate|throttle", ("rate_limit",)),
    (r"concurrency(_limit)?|max_(parallel|instances)", ("max_concurrency",)),
    (r"unique|singleton|queueing_lock|dedup(e|licate)?", ("unique_for",)),
    (rf"ttl|max_age|expiry|expires?_(in|after|at){_UNIT}", ("expires",)),
    (rf"delay{_UNIT}|(defer|run|schedule|start)_(by|in)", ("countdown",)),
    (r"(run|schedule|start|execute)_at|run_after|defer_until|not_before", ("eta",)),
    (r"(store|keep|save)_results?|no_result", ("ignore_result",)),
    (r"pass_(context|self|task)|takes_context|bound", ("bind",)),
    (r"late_acks?", ("acks_late",)),
    (r"errbacks?", ("link_error",)),
    (r"callbacks?", ("link",)),
    (r"(job_)?id", ("task_id",)),
    (r"arg|arguments", ("args",)),
    (r"fair(ness|ly)?(_(by|on|per|for|keys?|shares?))?", ("fair_by", "fair_key")),
    (r"order(ed|ing)?_(by|on|per|for|keys?)|ordered|fifo(_by|_key)?", ("ordered_by", "order_key")),
    (r"limit(ed)?_(by|on|per|keys?)", ("limit_by",)),
    (r"debounced?_(by|on|per|keys?)", ("debounce_by",)),
    (r"debounced?_(max\w*|limit|timeout)|max_debounce", ("debounce_max",)),
    (r"debounced?(_(for|s|secs|seconds|delay|wait|time|period|window|interval))?", ("debounce",)),
    (r"is_atomic|atomically|exactly_once", ("atomic",)),
    (r"durab(le|ility)|is_durable", ("durable",)),
)
"""A pattern of names, and the task option or call option that they mean, or both."""


@lru_cache(maxsize=1024)  # programs repeat the same names; bounded because names can be arbitrary
def meanings_of(name: str) -> tuple[str, ...]:
    """Return the task or call options that `name` is a guess at. The tuple is empty for any other name."""
    return next((meanings for pattern, meanings in _GUESSES if re.fullmatch(pattern, name)), ())
