"""The forecast of volume ids follows the last one or two weeks."""

from sheepdog.model.id_forecast import DAY_S, Sample, days_left, pack_samples, sampled, unpack_samples


def test_a_steady_tenant():
    """With 2,000 snapshots a day, a million ids last for 500 days. Nothing is said during the first week."""
    samples = []
    for day in range(500):
        now = Sample(day * DAY_S, 2000 * day)
        samples = unpack_samples(pack_samples(sampled(samples, now)))

        assert len(samples) <= 2 and days_left(samples, now, 1_000_000) == (500 - day if day >= 7 else None)


def test_a_wrong_clock():
    """A sample from the future is dropped, and the one before it counts again."""
    samples = sampled([Sample(0, 0)], Sample(900 * DAY_S, 10))
    now = Sample(10 * DAY_S, 100)

    assert days_left(sampled(samples, now), now, 1000) == 90
