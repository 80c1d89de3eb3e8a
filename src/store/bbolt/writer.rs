//! Writes a database from sorted entries, page after page.
//!
//! The meta pages come first, but name the root page, which comes last. So the content is produced
//! twice: the first time only to count pages. The writer holds one page of each level of a tree in
//! memory, whatever the size of the file.

use std::io::{self, Write};

use crate::bbolt::{
    BRANCH, BUCKET_HEADER_BYTES, ELEMENT_BYTES, FREELIST, IS_BUCKET, LEAF, MAGIC, META, PAGE_BYTES,
    PAGE_HEADER_BYTES, VERSION, fnv1a,
};

/// Longest key, in bytes: the limit of bbolt.
const KEY_BYTES_MAX: usize = 32768;
/// Longest value, in bytes: below the limit of bbolt, which is 2 GiB.
const VALUE_BYTES_MAX: usize = 1 << 30;
/// Largest bucket inside the value that names it, in bytes: the limit of bbolt.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;
/// Smallest number of children of a branch: bbolt panics on one with a single child, as soon as an
/// entry of that child is deleted.
const CHILDREN_MIN: usize = 2;
/// First page after the meta pages and the freelist.
const FIRST_PAGE: u64 = 3;

/// A database that can be written, with its size.
#[derive(Debug)]
pub struct DatabaseWriter<F> {
    content: F,
    root: u64,
    /// Number of pages.
    pages: u64,
}

impl<F: Fn(&mut BucketWriter<'_, '_>) -> io::Result<()>> DatabaseWriter<F> {
    /// Computes the layout of a database. `content` fills the root bucket; it is called here and in
    /// [`DatabaseWriter::write`], and must produce the same entries.
    pub fn new(content: F) -> io::Result<Self> {
        let (root, pages) = write_content(&content, None)?;
        Ok(Self { content, root, pages })
    }

    /// Returns the length of the file, in bytes.
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file from its beginning to its end.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        // The transaction of each meta page decides which one the next transaction replaces.
        out.write_all(&self.meta_page(0, 2))?;
        out.write_all(&self.meta_page(1, 1))?;
        out.write_all(&page(2, FREELIST, &[], &[]))?;
        if write_content(&self.content, Some(out))? != (self.root, self.pages) {
            return Err(invalid("the content has changed while it was written"));
        }
        Ok(())
    }

    fn meta_page(&self, id: u64, transaction: u64) -> Vec<u8> {
        let mut meta = Vec::new();
        let page_bytes = u32::try_from(PAGE_BYTES).unwrap_or(0);
        for field in [MAGIC, VERSION, page_bytes, 0] {
            meta.extend_from_slice(&field.to_le_bytes());
        }
        let (sequence, freelist) = (0, 2);
        for field in [self.root, sequence, freelist, self.pages, transaction] {
            meta.extend_from_slice(&field.to_le_bytes());
        }
        meta.extend_from_slice(&fnv1a(&meta).to_le_bytes());
        let mut page = page(id, META, &[], &[]);
        page[PAGE_HEADER_BYTES..][..meta.len()].copy_from_slice(&meta);
        page
    }
}

/// Writes all pages after the freelist, or counts them if `out` is `None`. Returns the root page
/// and the number of pages.
fn write_content(
    content: &impl Fn(&mut BucketWriter<'_, '_>) -> io::Result<()>,
    out: Option<&mut dyn Write>,
) -> io::Result<(u64, u64)> {
    let mut pages = PageWriter { out, next: FIRST_PAGE };
    let mut root = BucketWriter::new(&mut pages);
    content(&mut root)?;
    let root = root.finish_on_pages()?;
    Ok((root, pages.next))
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what)
}

/// Returns a page with a table and data, and the pages that continue it.
fn page(id: u64, kind: u16, table: &[[u8; ELEMENT_BYTES]], data: &[u8]) -> Vec<u8> {
    let length = PAGE_HEADER_BYTES + table.len() * ELEMENT_BYTES + data.len();
    let pages = length.div_ceil(PAGE_BYTES);
    let mut page = Vec::with_capacity(pages * PAGE_BYTES);
    page.extend_from_slice(&id.to_le_bytes());
    page.extend_from_slice(&kind.to_le_bytes());
    page.extend_from_slice(&u16::try_from(table.len()).unwrap_or(u16::MAX).to_le_bytes());
    page.extend_from_slice(&u32::try_from(pages - 1).unwrap_or(u32::MAX).to_le_bytes());
    page.extend_from_slice(table.as_flattened());
    page.extend_from_slice(data);
    page.resize(pages * PAGE_BYTES, 0);
    page
}

/// Gives out the pages in their order.
struct PageWriter<'o> {
    /// `None` to count the pages only.
    out: Option<&'o mut dyn Write>,
    next: u64,
}

impl PageWriter<'_> {
    /// Writes a page whose content takes `length` bytes, and returns its id.
    fn write(&mut self, length: usize, page: impl FnOnce(u64) -> Vec<u8>) -> io::Result<u64> {
        let id = self.next;
        if let Some(out) = &mut self.out {
            out.write_all(&page(id))?;
        }
        self.next += length.div_ceil(PAGE_BYTES) as u64;
        Ok(id)
    }
}

/// Writes the entries of one bucket, in the order of keys.
pub struct BucketWriter<'p, 'o> {
    pages: &'p mut PageWriter<'o>,
    leaf: Leaf,
    /// Children that are in no branch yet: those of the lowest level first.
    levels: Vec<Branch>,
    last: Vec<u8>,
    has_buckets: bool,
}

impl std::fmt::Debug for BucketWriter<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BucketWriter").field("last", &self.last).finish_non_exhaustive()
    }
}

impl<'p, 'o> BucketWriter<'p, 'o> {
    fn new(pages: &'p mut PageWriter<'o>) -> Self {
        let (leaf, levels, last) = (Leaf::default(), Vec::new(), Vec::new());
        Self { pages, leaf, levels, last, has_buckets: false }
    }

    /// Writes an entry. Its key must be larger than the one before.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.push(0, key, value)
    }

    /// Writes a bucket that `content` fills.
    pub fn bucket(
        &mut self,
        name: &[u8],
        content: impl FnOnce(&mut BucketWriter<'_, 'o>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut inner = BucketWriter::new(self.pages);
        content(&mut inner)?;
        let value = inner.finish()?;
        self.has_buckets = true;
        self.push(IS_BUCKET, name, &value)
    }

    fn push(&mut self, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            return Err(invalid("a key or a value is too long for the file, or a key is empty"));
        }
        if *self.last >= *key {
            return Err(invalid("the keys are not in order"));
        }
        if !self.leaf.has_room(key.len() + value.len()) {
            self.end_leaf()?;
        }
        self.last.clear();
        self.last.extend_from_slice(key);
        self.leaf.push(flags, key, value, self.pages.out.is_some());
        Ok(())
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let leaf = std::mem::take(&mut self.leaf);
        let page =
            self.pages.write(leaf.bytes(), |id| page(id, LEAF, &leaf.table(), &leaf.data))?;
        self.add_child(0, Child { key: leaf.first, page })
    }

    /// Adds a child to a level, and writes the branch that this completes.
    fn add_child(&mut self, level: usize, child: Child) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Branch::default());
        }
        let branch = &mut self.levels[level];
        branch.push(child);
        // The last branch needs children too.
        if branch.children.len() < branch.fitting + CHILDREN_MIN {
            return Ok(());
        }
        let full = branch.take(branch.fitting);
        self.end_branch(level, full)
    }

    fn end_branch(&mut self, level: usize, mut children: Vec<Child>) -> io::Result<()> {
        let (table, data) = branch_content(&children);
        let length = PAGE_HEADER_BYTES + table.len() * ELEMENT_BYTES + data.len();
        let page = self.pages.write(length, |id| page(id, BRANCH, &table, &data))?;
        self.add_child(level + 1, Child { key: std::mem::take(&mut children[0].key), page })
    }

    /// Writes the last pages, and returns the value that names the bucket.
    fn finish(self) -> io::Result<Vec<u8>> {
        let mut value = vec![0; BUCKET_HEADER_BYTES];
        if self.levels.is_empty() && !self.has_buckets && self.leaf.bytes() <= INLINE_BYTES_MAX {
            let mut inline = page(0, LEAF, &self.leaf.table(), &self.leaf.data);
            inline.truncate(self.leaf.bytes());
            value.extend_from_slice(&inline);
        } else {
            value[..8].copy_from_slice(&self.finish_on_pages()?.to_le_bytes());
        }
        Ok(value)
    }

    /// Writes the last pages, and returns the root page.
    fn finish_on_pages(mut self) -> io::Result<u64> {
        if self.levels.is_empty() || !self.leaf.sizes.is_empty() {
            self.end_leaf()?;
        }
        let mut level = 0;
        loop {
            let is_top = level + 1 == self.levels.len();
            let branch = &mut self.levels[level];
            if let [root] = &branch.children[..]
                && is_top
            {
                return Ok(root.page);
            }
            let (count, fitting) = (branch.children.len(), branch.fitting);
            if count > fitting && fitting > CHILDREN_MIN {
                let first = branch.take(count - CHILDREN_MIN);
                self.end_branch(level, first)?;
            }
            let rest = std::mem::take(&mut self.levels[level]).children;
            self.end_branch(level, rest)?;
            level += 1;
        }
    }
}

/// Leaf page that is being filled.
#[derive(Debug, Default)]
struct Leaf {
    first: Vec<u8>,
    /// Flags, length of the key and length of the value.
    sizes: Vec<[u32; 3]>,
    data: Vec<u8>,
    /// Length of `data`, even if it is only counted.
    data_bytes: usize,
}

impl Leaf {
    /// Returns the length of the page without padding.
    fn bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.sizes.len() * ELEMENT_BYTES + self.data_bytes
    }

    /// Returns `true` if an entry needs no further page, or is the first one.
    fn has_room(&self, entry: usize) -> bool {
        let bytes = self.bytes();
        self.sizes.is_empty() || bytes + ELEMENT_BYTES + entry <= bytes.next_multiple_of(PAGE_BYTES)
    }

    /// Adds an entry. `keep` is `false` if pages are only counted.
    fn push(&mut self, flags: u32, key: &[u8], value: &[u8], keep: bool) {
        if self.sizes.is_empty() {
            self.first = key.to_vec();
        }
        let number = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        self.sizes.push([flags, number(key.len()), number(value.len())]);
        self.data_bytes += key.len() + value.len();
        if keep {
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        }
    }

    fn table(&self) -> Vec<[u8; ELEMENT_BYTES]> {
        let mut offset = self.sizes.len() * ELEMENT_BYTES;
        let of_entry = |[flags, key, value]: &[u32; 3]| {
            let position = u32::try_from(offset).unwrap_or(u32::MAX);
            // The next element is closer to the data.
            offset = offset + *key as usize + *value as usize - ELEMENT_BYTES;
            element([*flags, position, *key, *value])
        };
        self.sizes.iter().map(of_entry).collect()
    }
}

/// Child of a branch.
#[derive(Debug)]
struct Child {
    /// First key of its page.
    key: Vec<u8>,
    page: u64,
}

/// Children that are in no branch yet.
#[derive(Debug, Default)]
struct Branch {
    children: Vec<Child>,
    /// Number of children that fit on a page, or [`CHILDREN_MIN`].
    fitting: usize,
    /// Size of these children, in bytes.
    fitting_bytes: usize,
}

impl Branch {
    fn push(&mut self, child: Child) {
        let bytes = self.fitting_bytes + ELEMENT_BYTES + child.key.len();
        let fits = PAGE_HEADER_BYTES + bytes <= PAGE_BYTES || self.fitting < CHILDREN_MIN;
        if fits && self.fitting == self.children.len() {
            self.fitting += 1;
            self.fitting_bytes = bytes;
        }
        self.children.push(child);
    }

    /// Removes the first `count` children.
    fn take(&mut self, count: usize) -> Vec<Child> {
        let rest = self.children.split_off(count);
        let taken = std::mem::take(self).children;
        for child in rest {
            self.push(child);
        }
        taken
    }
}

/// Returns the table and the data of a branch page.
fn branch_content(children: &[Child]) -> (Vec<[u8; ELEMENT_BYTES]>, Vec<u8>) {
    let (mut table, mut data) = (Vec::new(), Vec::new());
    for (at, Child { key, page }) in children.iter().enumerate() {
        let position = (children.len() - at) * ELEMENT_BYTES + data.len();
        let number = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        let mut of_child = element([number(position), number(key.len()), 0, 0]);
        of_child[8..].copy_from_slice(&page.to_le_bytes());
        table.push(of_child);
        data.extend_from_slice(key);
    }
    (table, data)
}

fn element(fields: [u32; 4]) -> [u8; ELEMENT_BYTES] {
    let mut bytes = [0; ELEMENT_BYTES];
    for (field, place) in fields.iter().zip(bytes.as_chunks_mut::<4>().0) {
        *place = field.to_le_bytes();
    }
    bytes
}
