//! Reads a database from the bytes of its file, such as a mapped one.
//!
//! Every offset is checked, so a damaged file gives an error and never a panic or an endless walk.

use crate::bbolt::{
    BRANCH, BUCKET_HEADER_BYTES, ELEMENT_BYTES, IS_BUCKET, LEAF, MAGIC, META, META_BYTES,
    PAGE_HEADER_BYTES, VERSION, fnv1a,
};

/// Largest depth of a tree. One with 32 levels of two children has more pages than any disk.
const DEPTH_MAX: usize = 32;

/// Sizes of pages that a file may have: those of the systems that run etcd.
const PAGE_SIZES: [usize; 7] = [4096, 8192, 16384, 32768, 65536, 1024, 2048];

/// A file cannot be read as a database.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No meta page is valid.
    #[error("it is not an etcd database, or its beginning is damaged")]
    NoDatabase,
    /// The file is shorter than it was.
    #[error("it is cut off: it has {found} bytes of {expected}")]
    CutOff {
        /// Length of the file, in bytes.
        found: u64,
        /// Length that its meta page names, in bytes.
        expected: u64,
    },
    #[error("page {page} is damaged: {what}")]
    Damaged {
        /// Id of the page.
        page: u64,
        /// Description of the damage.
        what: &'static str,
    },
}

/// An open database.
#[derive(Debug, Clone, Copy)]
pub struct Database<'a> {
    bytes: &'a [u8],
    page_bytes: usize,
    /// Number of pages.
    pages: u64,
    /// Page of the root bucket.
    root: u64,
}

#[derive(Debug, Clone, Copy)]
pub struct Bucket<'a> {
    database: Database<'a>,
    root: Root<'a>,
}

#[derive(Debug, Clone, Copy)]
enum Root<'a> {
    Page(u64),
    /// A leaf inside the value that names the bucket.
    Inline(&'a [u8]),
}

/// Value of a key.
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    Bytes(&'a [u8]),
    Bucket(Bucket<'a>),
}

/// A branch or leaf page with the pages that continue it.
#[derive(Debug, Clone, Copy)]
struct Page<'a> {
    id: u64,
    is_leaf: bool,
    count: usize,
    bytes: &'a [u8],
}

/// Element of a page: a key with a value or a child.
#[derive(Debug, Clone, Copy)]
enum Element<'a> {
    Child(u64),
    Entry { flags: u32, key: &'a [u8], value: &'a [u8] },
}

/// Fields of a valid meta page.
struct Meta {
    page_bytes: usize,
    root: u64,
    pages: u64,
    transaction: u64,
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Reads the meta page at an offset; `None` if it is not valid.
fn meta_at(bytes: &[u8], at: usize) -> Option<Meta> {
    let page = bytes.get(at..at.checked_add(PAGE_HEADER_BYTES + META_BYTES)?)?;
    let (header, meta) = page.split_at(PAGE_HEADER_BYTES);
    let (fields, checksum) = meta.split_at(META_BYTES - 8);
    let is_valid = u16_at(header, 8)? == META
        && u32_at(fields, 0)? == MAGIC
        && u32_at(fields, 4)? == VERSION
        && u64_at(checksum, 0)? == fnv1a(fields);
    let page_bytes = usize::try_from(u32_at(fields, 8)?).ok()?;
    (is_valid && PAGE_SIZES.contains(&page_bytes)).then_some(Meta {
        page_bytes,
        root: u64_at(fields, 16)?,
        pages: u64_at(fields, 40)?,
        transaction: u64_at(fields, 48)?,
    })
}

impl<'a> Database<'a> {
    /// Opens a database with the newer of its two valid meta pages. Bytes after its last page are
    /// ignored.
    pub fn open(bytes: &'a [u8]) -> Result<Self, ReadError> {
        let second = |page_bytes: &usize| {
            meta_at(bytes, *page_bytes).filter(|meta| meta.page_bytes == *page_bytes)
        };
        let metas = meta_at(bytes, 0).into_iter().chain(PAGE_SIZES.iter().find_map(second));
        let newest = metas.max_by_key(|meta| meta.transaction).ok_or(ReadError::NoDatabase)?;
        let Meta { page_bytes, root, pages, .. } = newest;
        let (found, expected) = (bytes.len() as u64, pages.saturating_mul(page_bytes as u64));
        if found < expected {
            return Err(ReadError::CutOff { found, expected });
        }
        Ok(Self { bytes, page_bytes, pages, root })
    }

    /// Returns the root bucket, which has all other buckets.
    pub fn root(&self) -> Bucket<'a> {
        Bucket { database: *self, root: Root::Page(self.root) }
    }

    /// Returns the length of all pages, in bytes. A file can be longer.
    pub fn bytes(&self) -> u64 {
        self.pages * self.page_bytes as u64
    }

    fn page(&self, id: u64) -> Result<Page<'a>, ReadError> {
        let damaged = |what| ReadError::Damaged { page: id, what };
        let outside = || damaged("it is outside of the file");
        if id >= self.pages {
            return Err(outside());
        }
        let begin = usize::try_from(id).ok().and_then(|id| id.checked_mul(self.page_bytes));
        let rest = begin.and_then(|begin| self.bytes.get(begin..)).ok_or_else(outside)?;
        let overflow = u32_at(rest, 12).ok_or_else(outside)? as usize;
        let length = overflow.checked_add(1).and_then(|pages| pages.checked_mul(self.page_bytes));
        let bytes = length.and_then(|length| rest.get(..length)).ok_or_else(outside)?;
        if u64_at(bytes, 0) != Some(id) {
            return Err(damaged("it has the number of another page"));
        }
        Page::parse(id, bytes)
    }
}

impl<'a> Page<'a> {
    fn parse(id: u64, bytes: &'a [u8]) -> Result<Self, ReadError> {
        let damaged = |what| ReadError::Damaged { page: id, what };
        let fields = || Some((u16_at(bytes, 8)?, usize::from(u16_at(bytes, 10)?)));
        let (kind, count) = fields().ok_or_else(|| damaged("it is cut off"))?;
        let is_leaf = match kind {
            LEAF => true,
            BRANCH => false,
            _ => return Err(damaged("it is neither a branch nor a leaf")),
        };
        if PAGE_HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() {
            return Err(damaged("it is too short for its entries"));
        }
        Ok(Self { id, is_leaf, count, bytes })
    }

    /// Returns the element at an index below `count`.
    fn element(&self, index: usize) -> Result<Element<'a>, ReadError> {
        let at = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
        let element = if self.is_leaf { self.entry(at) } else { self.child(at) };
        element.ok_or(ReadError::Damaged { page: self.id, what: "an entry is outside of it" })
    }

    fn child(&self, at: usize) -> Option<Element<'a>> {
        u64_at(self.bytes, at + 8).map(Element::Child)
    }

    fn entry(&self, at: usize) -> Option<Element<'a>> {
        let number = |field: usize| usize::try_from(u32_at(self.bytes, at + 4 * field)?).ok();
        let key = at.checked_add(number(1)?)?;
        let value = key.checked_add(number(2)?)?;
        let end = value.checked_add(number(3)?)?;
        Some(Element::Entry {
            flags: u32_at(self.bytes, at)?,
            key: self.bytes.get(key..value)?,
            value: self.bytes.get(value..end)?,
        })
    }
}

impl<'a> Bucket<'a> {
    /// Iterates over the entries in the order of keys. The iterator ends after an error.
    pub fn entries(&self) -> Entries<'a> {
        Entries {
            database: self.database,
            next: Some(self.root),
            stack: Vec::new(),
            seen: 0,
            last: None,
        }
    }

    /// Returns the value of a key in a bucket with few entries: it walks through all before it.
    pub fn get(&self, key: &[u8]) -> Result<Option<Value<'a>>, ReadError> {
        for entry in self.entries() {
            let (found, value) = entry?;
            if found >= key {
                return Ok((found == key).then_some(value));
            }
        }
        Ok(None)
    }

    /// Returns a bucket in this one; `None` if there is none of that name.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Self>, ReadError> {
        Ok(match self.get(name)? {
            Some(Value::Bucket(bucket)) => Some(bucket),
            Some(Value::Bytes(_)) | None => None,
        })
    }
}

/// Iterator over the entries of a bucket.
#[derive(Debug)]
pub struct Entries<'a> {
    database: Database<'a>,
    /// Page to walk through next.
    next: Option<Root<'a>>,
    /// Pages from the root on, with the index of the next element of each.
    stack: Vec<(Page<'a>, usize)>,
    /// Number of pages so far. There are no more than in the file, unless a page leads to itself.
    seen: u64,
    last: Option<&'a [u8]>,
}

impl<'a> Entries<'a> {
    fn advance(&mut self) -> Result<Option<(&'a [u8], Value<'a>)>, ReadError> {
        loop {
            if let Some(root) = self.next.take() {
                self.enter(root)?;
            }
            let Some((page, index)) = self.stack.last_mut() else { return Ok(None) };
            if *index == page.count {
                self.stack.pop();
                continue;
            }
            let (page, at) = (*page, *index);
            *index += 1;
            match page.element(at)? {
                Element::Child(child) => self.next = Some(Root::Page(child)),
                Element::Entry { flags, key, value } => {
                    let damaged = |what| ReadError::Damaged { page: page.id, what };
                    if self.last.is_some_and(|last| last >= key) {
                        return Err(damaged("its keys are not in order"));
                    }
                    self.last = Some(key);
                    if flags & IS_BUCKET == 0 {
                        return Ok(Some((key, Value::Bytes(value))));
                    }
                    let (header, inline) = value
                        .split_at_checked(BUCKET_HEADER_BYTES)
                        .ok_or_else(|| damaged("a bucket is cut off"))?;
                    let root = match u64_at(header, 0) {
                        Some(0) | None => Root::Inline(inline),
                        Some(page) => Root::Page(page),
                    };
                    let bucket = Bucket { database: self.database, root };
                    return Ok(Some((key, Value::Bucket(bucket))));
                }
            }
        }
    }

    fn enter(&mut self, root: Root<'a>) -> Result<(), ReadError> {
        let page = match root {
            Root::Page(id) => self.database.page(id)?,
            Root::Inline(bytes) => Page::parse(0, bytes)?,
        };
        self.seen += 1;
        if self.seen > self.database.pages || self.stack.len() == DEPTH_MAX {
            return Err(ReadError::Damaged { page: page.id, what: "it leads back to itself" });
        }
        self.stack.push((page, 0));
        Ok(())
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<(&'a [u8], Value<'a>), ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.advance().transpose();
        if matches!(entry, Some(Err(_))) {
            self.stack.clear();
        }
        entry
    }
}
