//! A set of offsets ordered both by offset and by due time, at little over 16 bytes per entry.
//!
//! Entries are kept in small blocks sorted by offset. Only each block's earliest entry is indexed by
//! time.

use std::collections::{BTreeMap, BTreeSet};

const BLOCK_LEN: usize = 128;

/// A record's position in due order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Due {
    pub ns: i64,
    pub offset: u64,
}

#[derive(Clone, Debug)]
struct Block {
    earliest: Due,
    entries: Vec<Due>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct DueIndex {
    /// Blocks by their first offset. None is empty.
    blocks: BTreeMap<u64, Block>,
    earliest: BTreeSet<Due>,
    len: usize,
}

impl DueIndex {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn earliest(&self) -> Option<Due> {
        self.earliest.first().copied()
    }

    /// Returns the lowest offset at or above `from`.
    pub fn first_from(&self, from: u64) -> Option<u64> {
        let blocks = self.blocks.range(self.block_of(from).unwrap_or(from)..);
        blocks.flat_map(|(_, block)| &block.entries).map(|due| due.offset).find(|offset| *offset >= from)
    }

    /// Adds an offset that is not in the set.
    pub fn insert(&mut self, due: Due) {
        let Some((&first, block)) = self.blocks.range_mut(..=due.offset).next_back() else {
            return self.put(vec![due]);
        };
        let at = block.entries.partition_point(|other| other.offset < due.offset);
        if block.entries.len() >= BLOCK_LEN {
            let mut entries = self.take(first);
            let tail = std::iter::once(due).chain(entries.drain(at..)).collect();
            self.put(entries);
            return self.put(tail);
        }
        block.entries.insert(at, due);
        self.len += 1;
        if due < block.earliest {
            self.earliest.remove(&std::mem::replace(&mut block.earliest, due));
            self.earliest.insert(due);
        }
    }

    pub fn remove(&mut self, offset: u64) {
        let Some(first) = self.block_of(offset) else { return };
        let mut entries = self.take(first);
        entries.retain(|due| due.offset != offset);
        // Merge small blocks, so that a few long delays among many short ones stay compact.
        let fits = |(_, block): &(&u64, &Block)| block.entries.len() + entries.len() <= BLOCK_LEN / 2;
        if let Some((&before, _)) = self.blocks.range(..first).next_back().filter(fits) {
            entries = [self.take(before), entries].concat();
        }
        self.put(entries);
    }

    pub fn remove_below(&mut self, start_offset: u64) {
        while let Some((&first, _)) = self.blocks.range(..start_offset).next() {
            let mut entries = self.take(first);
            entries.retain(|due| due.offset >= start_offset);
            self.put(entries);
        }
    }

    fn block_of(&self, offset: u64) -> Option<u64> {
        self.blocks.range(..=offset).next_back().map(|(first, _)| *first)
    }

    fn take(&mut self, first: u64) -> Vec<Due> {
        let block = self.blocks.remove(&first).expect("the caller found the block");
        self.earliest.remove(&block.earliest);
        self.len -= block.entries.len();
        block.entries
    }

    fn put(&mut self, mut entries: Vec<Due>) {
        let Some(&earliest) = entries.iter().min() else { return };
        if entries.len() < entries.capacity() / 2 {
            entries.shrink_to_fit();
        }
        self.earliest.insert(earliest);
        self.len += entries.len();
        self.blocks.insert(entries[0].offset, Block { earliest, entries });
    }
}
