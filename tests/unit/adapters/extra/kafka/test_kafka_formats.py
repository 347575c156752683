"""The parts of the Kafka broker that need no driver: its options, and what it commits with an offset."""

import random

import pytest

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.extra.kafka.config import EVENT_HUBS_LIMITS, CommitLimits, KafkaConfig
from celeriac.adapters.extra.kafka.progress import PartitionState, Report, Span, SpanMap, Unfinished


def test_only_event_hubs_gets_its_limits_on_commits():
    assert KafkaConfig("kafka://shop.servicebus.windows.net:9093", {}).commit_limits == EVENT_HUBS_LIMITS
    assert KafkaConfig("kafka://servicebus.example.com", {}).commit_limits == CommitLimits()


@pytest.mark.parametrize(
    ("url", "options", "error"),
    [
        ("kafka://h", {"kafka_producer_config": {"acks": 1}}, "kafka_producer_config: acks=1"),
        ("kafka://h", {"kafka_common_config": {"max.in.flight": 5}}, "max.in.flight=5"),
        ("kafka://h", {"kafka_consumer_config": {"enable.auto.commit": True}}, "or use false"),
        ("kafka://h", {"kafka_consumer_config": {"auto.offset.reset": "latest"}}, "or use earliest"),
        ("kafka://h", {"kafka_consumer_config": {"group.protocol": "consumer"}}, "or use classic"),
        ("kafka://h", {"kafka_admin_config": "a=b"}, "must be a dictionary"),
        ("kafka://h", {"num_partitions": 0}, "num_partitions=0"),
        ("kafka://h", {"broker_use_ssl": True}, "set security_protocol"),
        ("kafka://ann:secret@h", {}, "needs the transport option security_protocol"),
    ],
)
def test_an_option_that_cannot_be_applied_safely_is_refused(url, options, error):
    with pytest.raises(StoreMisconfigured, match=error):
        KafkaConfig(url, options)


def test_names_and_the_precedence_of_settings_are_those_of_celery():
    options = {"kafka_common_config": {"client.id": "all"}, "kafka_producer_config": {"client.id": "sender"}}
    config = KafkaConfig("confluentkafka://a;confluentkafka://b:1", options)
    assert config.topic_of("celery@host.dq2") == "celeryhost.dq2"
    assert config.group_of("mail") == "mail-consumer-group"
    assert config.admin()["bootstrap.servers"] == "a:9092,b:1"
    assert (config.admin()["client.id"], config.producer(1)["client.id"]) == ("all", "sender")


@pytest.mark.slow
@pytest.mark.parametrize(("count", "is_complete"), [(0, True), (300, True), (20_000, False)])
def test_a_commit_fits_kafkas_limit_and_never_describes_an_unfinished_record_as_finished(count, is_complete):
    draw = random.Random(count)
    offsets = sorted(draw.sample(range(10**12, 10**12 + 10**6), count))
    unfinished = {each: Unfinished(draw.randint(1, 3), draw.choice(["a" * 12, "b" * 12])) for each in offsets}
    progress = PartitionState(10**12 + 10**6)
    progress.unfinished.update(unfinished)
    text = progress.encode()
    stored = PartitionState.decode(progress.oldest, text)
    assert len(text) <= 4096
    assert stored.unfinished == {each: state for each, state in unfinished.items() if each < stored.next}
    assert (stored == progress) is is_complete
    report = Report(1.5, frozenset(offsets[::2]), frozenset(offsets[1::2]))
    text = report.encode()
    assert len(text) <= 4096
    assert Report.decode(text).finished <= report.finished
    assert (Report.decode(text) == report) is is_complete


@pytest.mark.parametrize(
    "metadata", [None, "", "é", "AAAA", PartitionState(90, SpanMap([Span(7, 1, 1, "a")])).encode()]
)
def test_the_metadata_of_another_program_or_another_offset_is_ignored(metadata):
    assert PartitionState.decode(3, metadata) == PartitionState(3)


def test_spans_behave_like_a_sorted_dictionary_and_consecutive_records_share_one():
    draw = random.Random(1)
    model = dict.fromkeys(range(10, 30), Unfinished(1, "a"))
    records = SpanMap()
    records.update(model)
    assert records.spans == [Span(10, 20, 1, "a")]
    for _ in range(1000):
        offset = draw.randrange(40)
        if draw.randrange(3):
            records[offset] = model[offset] = Unfinished(1, draw.choice("aaab"))
        else:
            assert records.pop(offset, None) == model.pop(offset, None)
        assert list(records.items()) == sorted(model.items())
