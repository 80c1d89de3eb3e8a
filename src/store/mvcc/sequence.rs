//! Persistent sequence that grows at its end and shrinks at its front. Copies share their elements.
//!
//! ```text
//!  full [3968] [3968] …           chunks [992] [62] [31]     tail [..30]
//!  one shared list, copied       few, each longer than      copied when a shared
//!  when a chunk is added         the next one               one is written to
//! ```
//! A chunk is merged with the next one unless it is longer, so there are few. An element moves only
//! as often as its chunk can double before it is full.

use std::ops::Range;
use std::sync::Arc;

/// Longest tail: a write after a copy has to copy it.
const TAIL_MAX: usize = 31;

/// Length of a full chunk, which limits the elements that one write may have to move. With its
/// counters a chunk takes a little less than a power of two; a little more would take a fifth more
/// memory from the allocator.
const CHUNK_MAX: usize = TAIL_MAX << 7;

/// Elements in the order in which they were added.
#[derive(Debug, Clone)]
pub(crate) struct Sequence<T> {
    /// `None` while the sequence is empty, so that it takes no memory.
    levels: Option<Arc<Levels<T>>>,
}

#[derive(Debug, Clone)]
struct Levels<T> {
    full: Option<Arc<Vec<Arc<[T]>>>>,
    chunks: Vec<Arc<[T]>>,
    tail: Vec<T>,
    len: usize,
}

impl<T> Default for Sequence<T> {
    fn default() -> Self {
        Self { levels: None }
    }
}

impl<T: Clone> Sequence<T> {
    pub(crate) fn from_vec(elements: Vec<T>) -> Self {
        let mut levels = Levels { len: elements.len(), ..Levels::new() };
        let mut rest = elements.into_iter();
        while rest.len() > 0 {
            levels.chunks.push(rest.by_ref().take(CHUNK_MAX).collect());
        }
        levels.move_to_full();
        Self { levels: (levels.len > 0).then(|| Arc::new(levels)) }
    }

    /// Adds an element at the end.
    pub(crate) fn push(&mut self, element: T) {
        let levels = Arc::make_mut(self.levels.get_or_insert_with(|| Arc::new(Levels::new())));
        levels.tail.push(element);
        levels.len += 1;
        if levels.tail.len() >= TAIL_MAX {
            let sealed: Arc<[T]> = std::mem::take(&mut levels.tail).into();
            levels.add_chunk(sealed);
        }
    }

    /// Changes the elements for which `is_wanted` is true, among `count` elements from index `from`
    /// on. Shared chunks without such an element are not copied.
    pub(crate) fn change(
        &mut self,
        from: usize,
        count: usize,
        is_wanted: impl Fn(&T) -> bool,
        mut change: impl FnMut(&mut T),
    ) {
        let Some(shared) = &mut self.levels else { return };
        if !shared.slices_of(from, count).any(|slice| slice.iter().any(&is_wanted)) {
            return;
        }
        let levels = Arc::make_mut(shared);
        let (mut skip, mut left) = (from, count);
        let mut each =
            |slice: &mut [T]| slice.iter_mut().filter(|one| is_wanted(one)).for_each(&mut change);
        let mut within = |chunk: &mut Arc<[T]>| {
            let range = overlap(&mut skip, &mut left, chunk.len());
            if chunk[range.clone()].iter().any(&is_wanted) {
                each(&mut Arc::make_mut(chunk)[range]);
            }
        };
        if let Some(full) = &mut levels.full {
            Arc::make_mut(full).iter_mut().for_each(&mut within);
        }
        levels.chunks.iter_mut().for_each(&mut within);
        let range = overlap(&mut skip, &mut left, levels.tail.len());
        each(&mut levels.tail[range]);
    }

    /// Removes the first `count` elements.
    pub(crate) fn drop_front(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        if count >= self.len() {
            self.levels = None;
            return;
        }
        let Some(levels) = &mut self.levels else { return };
        let levels = Arc::make_mut(levels);
        levels.len -= count;
        let mut left = count;
        if let Some(full) = &mut levels.full {
            drop_front(Arc::make_mut(full), &mut left);
        }
        drop_front(&mut levels.chunks, &mut left);
        levels.tail.drain(..left);
    }
}

/// Returns the wanted part of the next `len` elements, where `skip` elements come before the wanted
/// ones and `left` are wanted. Reduces both numbers.
fn overlap(skip: &mut usize, left: &mut usize, len: usize) -> Range<usize> {
    let begin = (*skip).min(len);
    let end = begin + (*left).min(len - begin);
    *skip -= begin;
    *left -= end - begin;
    begin..end
}

/// Removes up to `left` elements from the front of a list of chunks, and reduces `left`.
fn drop_front<T: Clone>(chunks: &mut Vec<Arc<[T]>>, left: &mut usize) {
    let whole = chunks.iter().take_while(|chunk| {
        let fits = chunk.len() <= *left;
        *left -= if fits { chunk.len() } else { 0 };
        fits
    });
    let whole = whole.count();
    chunks.drain(..whole);
    if let Some(chunk) = chunks.first_mut()
        && *left > 0
    {
        *chunk = Arc::from(&chunk[std::mem::take(left)..]);
    }
}

impl<T> Sequence<T> {
    /// Returns the number of elements.
    pub(crate) fn len(&self) -> usize {
        self.levels.as_ref().map_or(0, |levels| levels.len)
    }

    /// Returns an element by its index.
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        self.iter_from(at).next()
    }

    /// Iterates over the elements from an index on.
    pub(crate) fn iter_from(&self, at: usize) -> impl Iterator<Item = &T> {
        let mut skip = at;
        let slices = self.slices().skip_while(move |slice| {
            let before = slice.len() <= skip;
            skip -= if before { slice.len() } else { 0 };
            before
        });
        // The number of elements to skip is known only once the first slice is found.
        let mut first = at - self.whole_before(at);
        slices.flat_map(move |slice| &slice[std::mem::take(&mut first)..])
    }

    /// Returns the index of the first element for which `before` is false. As for slices, all
    /// elements for which it is true must come first.
    pub(crate) fn partition_point(&self, mut before: impl FnMut(&T) -> bool) -> usize {
        let Some(levels) = &self.levels else { return 0 };
        let full = levels.full();
        let whole = full.partition_point(|chunk| chunk.last().is_some_and(&mut before));
        let mut passed: usize = full[..whole].iter().map(|chunk| chunk.len()).sum();
        for slice in levels.slices().skip(whole) {
            let within = slice.partition_point(&mut before);
            passed += within;
            if within < slice.len() {
                break;
            }
        }
        passed
    }

    fn slices(&self) -> impl Iterator<Item = &[T]> {
        self.levels.iter().flat_map(|levels| levels.slices())
    }

    fn whole_before(&self, at: usize) -> usize {
        let mut passed = 0;
        for slice in self.slices() {
            if passed + slice.len() > at {
                return passed;
            }
            passed += slice.len();
        }
        at
    }
}

impl<T> Levels<T> {
    fn new() -> Self {
        Self { full: None, chunks: Vec::new(), tail: Vec::with_capacity(1), len: 0 }
    }

    fn full(&self) -> &[Arc<[T]>] {
        self.full.as_ref().map_or(&[], |full| full.as_slice())
    }

    fn slices(&self) -> impl Iterator<Item = &[T]> {
        let chunks = self.full().iter().chain(&self.chunks).map(|chunk| &**chunk);
        chunks.chain(std::iter::once(self.tail.as_slice()))
    }

    fn slices_of(&self, from: usize, count: usize) -> impl Iterator<Item = &[T]> {
        let (mut skip, mut left) = (from, count);
        self.slices().map(move |slice| &slice[overlap(&mut skip, &mut left, slice.len())])
    }

    fn move_to_full(&mut self) {
        if !self.chunks.is_empty() {
            Arc::make_mut(self.full.get_or_insert_default()).append(&mut self.chunks);
        }
    }
}

impl<T: Clone> Levels<T> {
    fn add_chunk(&mut self, mut chunk: Arc<[T]>) {
        while let Some(last) = self.chunks.last()
            && last.len() <= chunk.len()
        {
            chunk = last.iter().chain(chunk.iter()).cloned().collect();
            self.chunks.pop();
        }
        let is_full = chunk.len() >= CHUNK_MAX;
        self.chunks.push(chunk);
        if is_full {
            self.move_to_full();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn copies_share_a_few_chunks() {
        let mut sequence = Sequence::default();
        for number in 0..100_000 {
            sequence.push(number);
        }
        let levels = sequence.levels.as_ref().unwrap();
        assert_eq!(levels.full().len(), 100_000 / CHUNK_MAX);
        assert!(levels.chunks.len() <= 7, "{}", levels.chunks.len());
        let copy = sequence.clone();
        sequence.push(1);
        let (old, new) = (copy.levels.unwrap(), sequence.levels.unwrap());
        assert!(Arc::ptr_eq(old.full.as_ref().unwrap(), new.full.as_ref().unwrap()));
        assert_eq!((old.len, new.len), (100_000, 100_001));
    }

    proptest! {
        #[test]
        fn sequence_matches_a_vector(
            steps in proptest::collection::vec((0_usize..200, 0_usize..150), 1..30),
            built in 0_usize..5000,
        ) {
            let mut plain: Vec<usize> = (0..built).collect();
            let mut sequence = Sequence::from_vec(plain.clone());
            let mut next = built;
            for (pushed, dropped) in steps {
                let copy = sequence.clone();
                let before = plain.clone();
                for _ in 0..pushed {
                    sequence.push(next);
                    plain.push(next);
                    next += 1;
                }
                sequence.drop_front(dropped);
                plain.drain(..dropped.min(plain.len()));
                prop_assert!(copy.iter_from(0).eq(&before), "a copy changed");
                prop_assert!(sequence.iter_from(0).eq(&plain));
                prop_assert_eq!(sequence.len(), plain.len());
                let pivot = next.saturating_sub(dropped);
                let at = sequence.partition_point(|element| *element < pivot);
                prop_assert_eq!(at, plain.partition_point(|element| *element < pivot));
                prop_assert!(sequence.iter_from(at).eq(&plain[at..]));
                prop_assert_eq!(sequence.get(dropped), plain.get(dropped));
                let (mut other, from) = (sequence.clone(), dropped / 2);
                other.change(from, pushed, |one| one % 3 == 0, |one| *one += 1);
                let mut changed = plain.clone();
                let wanted = changed.iter_mut().skip(from).take(pushed);
                wanted.filter(|one| **one % 3 == 0).for_each(|one| *one += 1);
                prop_assert!(other.iter_from(0).eq(&changed));
                prop_assert!(sequence.iter_from(0).eq(&plain), "a copy changed");
            }
        }
    }
}
