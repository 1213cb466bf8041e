//! Corruption tests of the disk formats. `tests/unit/native/test_disk.py` compares them with the
//! reference model.
use proptest::prelude::*;
use sprawl_core::batch::{Builder, Record};
use sprawl_core::disk::{
    build, cut, reshape, Event, Fragment, Scan, Sparse, FRAGMENT_BYTES_MAX, FRAGMENT_HEADER_LEN,
};
use sprawl_core::envelope::{Envelope, ENVELOPE_LEN, KIND_BATCH};

/// Envelopes of one topic with payloads of these sizes, and where each begins.
fn log_of(first_lsn: u64, sizes: &[usize]) -> (Vec<u8>, Vec<(u64, u64)>) {
    let (mut log, mut places) = (Vec::new(), Vec::new());
    for (number, &size) in sizes.iter().enumerate() {
        let payload = vec![number as u8; size];
        let mut builder = Builder::new();
        builder.push(&Record { value: Some(&payload), ..Record::default() }).unwrap();
        let mut batch = Vec::new();
        builder.finish_into(&mut batch, number as i64, 0, None);
        let envelope = Envelope {
            kind: KIND_BATCH,
            slot: 5,
            epoch: 1,
            partition: 0,
            sequence: number as u64 + 1,
            topic_id: 9 + number as u64 % 3,
            append_ns: number as i64,
            expiry_ns: 0,
            records_count: 1,
        };
        let start = first_lsn + log.len() as u64;
        envelope.write_into(&batch, &mut log);
        places.push((start, first_lsn + log.len() as u64));
    }
    (log, places)
}

type Values = Vec<(Vec<u8>, Vec<u8>)>;

/// The log as values, in commits of `per_commit` envelopes.
fn values_of(first_lsn: u64, log: &[u8], places: &[(u64, u64)], per_commit: usize) -> Values {
    let mut out = Vec::new();
    for commit in places.chunks(per_commit) {
        let (start, end) = (commit[0].0, commit[commit.len() - 1].1);
        let bytes = &log[(start - first_lsn) as usize..(end - first_lsn) as usize];
        out.extend(cut(start, &[bytes]).unwrap().into_iter().map(|pair| (pair.key, pair.value.to_vec())));
    }
    out
}

fn scanned(first_lsn: u64, values: &Values) -> (Vec<Event>, Vec<(u64, u64)>) {
    let (mut scan, mut events, mut whole) = (Scan::new(first_lsn, true), Vec::new(), Vec::new());
    let mut take = |lsn: u64, _: &Envelope, bytes: &[u8]| whole.push((lsn, lsn + bytes.len() as u64));
    for (key, value) in values {
        scan.feed(key, value, &mut events, &mut take);
    }
    scan.finish(&mut events, &mut take);
    assert_eq!(scan.batches(), whole.len() as u64);
    (events, whole)
}

/// Returns the key and value of a cleaned-range marker.
fn cleaned(start: u64, end: u64) -> (Vec<u8>, Vec<u8>) {
    let length = u32::try_from(end - start).unwrap();
    let value = [&[2, 0, 0, 0][..], &length.to_le_bytes(), &start.to_le_bytes()].concat();
    (start.to_be_bytes().to_vec(), value)
}

/// Builds a two-slot log and prunes the envelopes whose bit is set in `goes`. Returns the values,
/// end LSN and kept ranges.
fn thinned(first_lsn: u64, sizes: &[usize], goes: u64) -> (Values, u64, Vec<(u64, u64)>) {
    let (plain, places) = log_of(first_lsn, sizes);
    let (mut log, mut kept) = (Vec::new(), Vec::new());
    for (number, &(start, end)) in places.iter().enumerate() {
        let bytes = &plain[(start - first_lsn) as usize..(end - first_lsn) as usize];
        let (envelope, _) = Envelope::check(bytes).unwrap().unwrap();
        let slot = u16::from(number == 0 || goes >> number & 1 == 1);
        Envelope { slot, ..envelope }.write_into(&bytes[ENVELOPE_LEN..], &mut log);
        kept.extend((slot == 0).then_some((start, end)));
    }
    let values = values_of(first_lsn, &log, &places, 7);
    let views: Vec<_> = values.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    let end_lsn = first_lsn + log.len() as u64;
    let dead: Vec<_> = places.iter().copied().filter(|place| !kept.contains(place)).collect();
    let made = reshape(&views, &(first_lsn..end_lsn), &dead, &[]).unwrap().unwrap();
    (made.values.into_iter().map(|(lsn, value)| (lsn.to_be_bytes().to_vec(), value)).collect(), end_lsn, kept)
}

fn check_tiling(first_lsn: u64, end_lsn: u64, events: &[Event], whole: &[(u64, u64)]) {
    let mut at = first_lsn;
    let mut verified = 0;
    for event in events {
        match *event {
            Event::Whole { start, end } => {
                assert!(start == at && start < end, "{events:?}");
                verified += end - start;
                at = end;
            }
            Event::Corrupt { start, end, .. }
            | Event::Torn { start, end, .. }
            | Event::Sparse { start, end }
            | Event::Cleaned { start, end } => {
                assert!(start == at && start < end, "{events:?}");
                at = end;
            }
            Event::Hole { start, end } | Event::Value { start, end, .. } => assert!(start <= end),
        }
    }
    assert_eq!(at, end_lsn, "{events:?}");
    assert_eq!(verified, whole.iter().map(|(start, end)| end - start).sum::<u64>());
}

fn sizes() -> impl Strategy<Value = Vec<usize>> {
    let size = prop_oneof![20 => 0..200_usize, 2 => 200..3000_usize, 1 => 60_000..140_000_usize];
    prop::collection::vec(size, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn cleaned_ranges_neither_report_nor_hide_corruption(
        sizes in sizes(), first_lsn in 0..1_u64 << 50, per_commit in 1..9_usize, goes: u64, lost: prop::sample::Index,
    ) {
        let (log, places) = log_of(first_lsn, &sizes);
        let (mut values, mut kept) = (Values::new(), Vec::new());
        for (number, commit) in places.chunks(per_commit).enumerate() {
            let (start, end) = (commit[0].0, commit[commit.len() - 1].1);
            if goes >> (number % 64) & 1 == 1 {
                values.push(cleaned(start, end));
            } else {
                let bytes = &log[(start - first_lsn) as usize..(end - first_lsn) as usize];
                let pairs = cut(start, &[bytes]).unwrap();
                values.extend(pairs.into_iter().map(|pair| (pair.key, pair.value.to_vec())));
                kept.extend_from_slice(commit);
            }
        }
        let end_lsn = first_lsn + log.len() as u64;
        let (events, whole) = scanned(first_lsn, &values);
        check_tiling(first_lsn, end_lsn, &events, &whole);
        prop_assert_eq!(&whole, &kept);
        let is_expected = |event: &Event| matches!(event, Event::Whole { .. } | Event::Cleaned { .. });
        prop_assert!(events.iter().all(is_expected), "{:?}", events);

        // A cleaned-range marker with an overlong length must not hide the data after it.
        let mut longer = values.clone();
        longer.iter_mut().filter(|(_, value)| value[0] == 2).for_each(|(_, value)| value[6] ^= 0x80);
        longer.push(cleaned(end_lsn, end_lsn + 1));
        let (events, whole) = scanned(first_lsn, &longer);
        check_tiling(first_lsn, end_lsn + 1, &events, &whole);
        prop_assert_eq!(&whole, &kept);

        let index = lost.index(values.len());
        let (key, _) = values.remove(index);
        let start = u64::from_be_bytes(key.try_into().unwrap());
        let end = values.get(index).map_or(end_lsn, |(key, _)| u64::from_be_bytes(key[..].try_into().unwrap()));
        let (events, whole) = scanned(first_lsn, &values);
        // The log's length is unknown if its last value is missing.
        if end < end_lsn {
            check_tiling(first_lsn, end_lsn, &events, &whole);
            let is_told = |event: &Event| match *event {
                Event::Corrupt { start: from, end: to, .. } | Event::Torn { start: from, end: to, .. } => {
                    from <= start && to >= end
                }
                _ => false,
            };
            prop_assert!(events.iter().any(is_told), "{:?}", events);
        }
        kept.retain(|place| place.1 <= start || place.0 >= end);
        prop_assert_eq!(whole, kept);
    }

    #[test]
    fn pruned_ranges_neither_report_nor_hide_corruption(
        sizes in sizes(), first_lsn in 0..1_u64 << 50, goes: u64, hit: [prop::sample::Index; 2], is_in_table: bool, bit in 0..8_u8,
    ) {
        let (mut values, end_lsn, kept) = thinned(first_lsn, &sizes, goes);
        let (events, whole) = scanned(first_lsn, &values);
        prop_assert_eq!(&whole, &kept);
        let mut at = first_lsn;
        for event in &events {
            let (Event::Whole { start, end } | Event::Sparse { start, end }) = *event else { panic!("{events:?}") };
            prop_assert_eq!(start, at);
            at = end;
        }
        prop_assert_eq!(at, end_lsn);

        let sparse: Vec<_> = (0..values.len()).filter(|&at| values[at].1[0] == 3).collect();
        let number = *hit[0].get(&sparse);
        let (key, value) = &mut values[number];
        let sound = Sparse::parse(key, value).unwrap();
        let (start, end, table_end) = (sound.lsn, sound.end, 24 + 8 * sound.runs().count());
        let byte = hit[1].index(if is_in_table { table_end } else { value.len() });
        prop_assert!(Sparse::parse(key, &value[..byte]).is_none());
        value[byte] ^= 1 << bit;
        prop_assert_eq!(Sparse::parse(key, value).is_some(), byte >= table_end);
        // The log's length is unknown if its last value has a corrupt header.
        values.push(cleaned(end_lsn, end_lsn + 1));
        let (events, whole) = scanned(first_lsn, &values);
        prop_assert!(events.iter().any(|event| matches!(event, Event::Corrupt { .. })), "{:?}", events);
        prop_assert!(whole.iter().all(|place| kept.contains(place)));
        prop_assert!(kept.iter().all(|place| whole.contains(place) || (start..end).contains(&place.0)));
    }

    #[test]
    fn log_splits_into_fragments_without_loss(sizes in sizes(), first_lsn in 0..1_u64 << 50, cuts: [prop::sample::Index; 3]) {
        let (log, places) = log_of(first_lsn, &sizes);
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(log.len())).collect();
        cuts.sort_unstable();
        let parts = [&log[..cuts[0]], &log[cuts[0]..cuts[1]], &log[cuts[1]..cuts[2]], &log[cuts[2]..]];
        let pairs = cut(first_lsn, &parts).unwrap();
        let (mut at, mut joined) = (first_lsn, Vec::new());
        for pair in &pairs {
            let fragment = Fragment::parse(&pair.key, &pair.value).unwrap();
            prop_assert_eq!(fragment.lsn, at);
            let begins = places.iter().map(|place| place.0).find(|&begin| begin >= at && begin < fragment.end());
            prop_assert_eq!(fragment.first.map(|first| at + u64::from(first)), begins);
            joined.extend_from_slice(fragment.bytes);
            at = fragment.end();
        }
        prop_assert_eq!(joined, log.clone());
        let (whole, parted) = (build(first_lsn, &[&log], false, &[]).unwrap(), build(first_lsn, &parts, true, &[]).unwrap());
        prop_assert_eq!(whole.header, parted.header);
        prop_assert!(whole.pairs.iter().zip(&parted.pairs).all(|(a, b)| a.key == b.key && *a.value == *b.value));
    }

    #[test]
    fn scan_resynchronizes_by_the_next_recorded_boundary(
        sizes in sizes(),
        per_commit in 1..30_usize,
        first_lsn in 0..1_u64 << 50,
        spot: prop::sample::Index,
        corruption in prop::collection::vec(any::<u8>(), 1..200),
    ) {
        let (log, places) = log_of(first_lsn, &sizes);
        let mut values = values_of(first_lsn, &log, &places, per_commit);
        let firsts: Vec<u64> = values
            .iter()
            .filter_map(|(key, value)| {
                let fragment = Fragment::parse(key, value).unwrap();
                fragment.first.map(|first| fragment.lsn + u64::from(first))
            })
            .collect();
        // Overwritten log bytes, from one value into the next ones.
        let from = spot.index(log.len());
        let until = (from + corruption.len()).min(log.len());
        let mut at = 0;
        for (_, value) in &mut values {
            for byte in &mut value[FRAGMENT_HEADER_LEN..] {
                if (from..until).contains(&at) {
                    *byte = corruption[at - from];
                }
                at += 1;
            }
        }
        let (events, whole) = scanned(first_lsn, &values);
        check_tiling(first_lsn, first_lsn + log.len() as u64, &events, &whole);
        prop_assert!(whole.iter().all(|place| places.contains(place)), "{:?}", events);
        let (from, until) = (first_lsn + from as u64, first_lsn + until as u64);
        let again = firsts.iter().copied().find(|&first| first >= until).unwrap_or(u64::MAX);
        for place in places.iter().filter(|place| place.1 <= from || place.0 >= again) {
            prop_assert!(whole.contains(place), "{:?} of {:?}", place, events);
        }
    }

    #[test]
    fn lost_values_are_holes(
        sizes in sizes(), per_commit in 1..30_usize, lost in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
    ) {
        let (log, places) = log_of(0, &sizes);
        let mut values = values_of(0, &log, &places, per_commit);
        let mut gone = Vec::new();
        for lost in lost {
            // Keep the last value, since its loss cannot be detected.
            if values.len() > 1 {
                let (key, value) = values.remove(lost.index(values.len() - 1));
                let lsn = u64::from_be_bytes(key.try_into().unwrap());
                gone.push((lsn, lsn + (value.len() - FRAGMENT_HEADER_LEN) as u64));
            }
        }
        let (events, whole) = scanned(0, &values);
        check_tiling(0, log.len() as u64, &events, &whole);
        let is_kept = |place: &&(u64, u64)| gone.iter().all(|hole| place.1 <= hole.0 || place.0 >= hole.1);
        prop_assert_eq!(&whole, &places.iter().filter(is_kept).copied().collect::<Vec<_>>());
        let holes: u64 = events.iter().map(|event| if let Event::Hole { start, end } = event { end - start } else { 0 }).sum();
        prop_assert_eq!(holes, gone.iter().map(|hole| hole.1 - hole.0).sum::<u64>());
    }
}

#[test]
fn an_envelope_over_many_values_is_put_together() {
    let (log, places) = log_of(0, &[10, 5 * FRAGMENT_BYTES_MAX, 10]);
    let values = values_of(0, &log, &places, 3);
    assert_eq!(values.len(), 6);
    let (events, whole) = scanned(0, &values);
    assert_eq!(whole, places);
    check_tiling(0, log.len() as u64, &events, &whole);
    assert!(events.iter().all(|event| matches!(event, Event::Whole { .. })));
}

#[test]
fn a_scan_may_begin_at_any_envelope_of_a_value() {
    let (log, places) = log_of(0, &[500; 400]);
    let values = values_of(0, &log, &places, 400);
    assert!(values.len() > 2);
    for (number, &(start, _)) in places.iter().enumerate().step_by(37) {
        let at_or_below =
            values.iter().rposition(|(key, _)| u64::from_be_bytes(key[..].try_into().unwrap()) <= start);
        let (events, whole) = scanned(start, &values[at_or_below.unwrap()..].to_vec());
        assert_eq!(whole, places[number..]);
        check_tiling(start, log.len() as u64, &events, &whole);
        assert!(events.iter().all(|event| matches!(event, Event::Whole { .. })), "{events:?}");
    }
}

#[test]
fn a_length_that_later_values_contradict_is_not_waited_for() {
    let (log, places) = log_of(0, &[60_000; 20]);
    let mut values = values_of(0, &log, &places, 20);
    // 8 MiB and a bit: within the bound, above all that follows.
    values[0].1[FRAGMENT_HEADER_LEN + 2] |= 0x80;
    let (mut scan, mut events) = (Scan::new(0, true), Vec::new());
    let mut fed = 0;
    for (key, value) in &values {
        scan.feed(key, value, &mut events, |_, _, _| {});
        fed += 1;
        if !events.is_empty() {
            break;
        }
    }
    assert_eq!(fed, 3, "{events:?}");
    assert!(
        matches!(events[0], Event::Corrupt { start: 0, end, claim: Some(claim), .. }
            if end == places[0].1 && (claim.topic_id, claim.base, claim.records) == (9, 0, 1)),
        "{events:?}"
    );
    assert!(matches!(events[1], Event::Whole { .. }));
}

#[test]
fn acknowledged_envelopes_behind_a_wrong_length_are_not_a_torn_end() {
    let (log, places) = log_of(0, &[100; 50]);
    for byte in 0..ENVELOPE_LEN {
        let mut values = values_of(0, &log, &places, 50);
        values[0].1[FRAGMENT_HEADER_LEN + places[3].0 as usize + byte] ^= 0x40;
        let (events, whole) = scanned(0, &values);
        assert_eq!(whole.len(), 49, "byte {byte}: {events:?}");
        assert!(events
            .iter()
            .any(|event| matches!(event, Event::Corrupt { start, end, .. } if (*start, *end) == places[3])));
    }
}

#[test]
fn corrupt_value_still_bounds_an_overlong_cleaned_range() {
    let (log, places) = log_of(0, &[100; 4]);
    let mut values = values_of(0, &log, &places, 1);
    let (start, end) = places[1];
    // The marker claims the rest of the log, and the next value's header is completely corrupt.
    values[1] = cleaned(start, log.len() as u64 + 1);
    values[2].1[..FRAGMENT_HEADER_LEN].fill(0xff);
    let (events, whole) = scanned(0, &values);
    check_tiling(0, log.len() as u64, &events, &whole);
    assert_eq!(whole, [places[0], places[3]]);
    assert!(events.contains(&Event::Cleaned { start, end }), "{events:?}");
}
