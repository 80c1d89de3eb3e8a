//! Values of a template. They keep the names of their types in Go, which messages and `printf` show.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use jiff::ZonedDateTime;

use super::{NESTING_MAX, SrvRecord};

#[derive(Debug, Clone)]
pub(super) enum Value {
    /// No value, or JSON's `null`.
    Nil,
    Bool(bool),
    Int(i64, IntType),
    Float(f64),
    Complex(f64, f64),
    Text(Bytes),
    List(Rc<List>),
    Map(Rc<Map>),
    /// Key of the store with its value.
    Pair(Rc<(Bytes, Bytes)>),
    Service(Rc<SrvRecord>),
    Time(Rc<ZonedDateTime>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IntType {
    Int,
    Int64,
    Uint8,
    Uint16,
    /// 1 is January.
    Month,
    /// 0 is Sunday.
    Weekday,
}

#[derive(Debug)]
pub(super) struct List {
    pub(super) item: ItemType,
    /// `reverse` and the sorting functions change their argument, as those of confd do.
    pub(super) items: RefCell<Vec<Value>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ItemType {
    Any,
    Text,
    Int,
    Pair,
    /// Pairs from `sortKVByLength`. confd's `reverse` changes only these, and not those from `gets`.
    SortedPair,
    Service,
}

#[derive(Debug)]
pub(super) struct Map {
    pub(super) entries: BTreeMap<Bytes, Value>,
    /// Number of maps around the innermost value.
    depth: usize,
}

impl Value {
    pub(super) const fn int(number: i64) -> Self {
        Self::Int(number, IntType::Int)
    }

    pub(super) fn count(number: usize) -> Self {
        Self::int(i64::try_from(number).unwrap_or(i64::MAX))
    }

    pub(super) fn text(text: impl Into<Bytes>) -> Self {
        Self::Text(text.into())
    }

    pub(super) fn list(item: ItemType, items: impl IntoIterator<Item = Self>) -> Self {
        Self::List(Rc::new(List { item, items: RefCell::new(items.into_iter().collect()) }))
    }

    pub(super) fn texts(texts: impl IntoIterator<Item = Bytes>) -> Self {
        Self::list(ItemType::Text, texts.into_iter().map(Self::Text))
    }

    /// Creates a map. Its depth is limited, because printing and dropping it are recursive.
    pub(super) fn map(entries: BTreeMap<Bytes, Self>) -> Result<Self, String> {
        let depth_of = |value: &Self| if let Self::Map(map) = value { map.depth } else { 0 };
        let depth = 1 + entries.values().map(depth_of).max().unwrap_or_default();
        if depth > NESTING_MAX {
            return Err(format!("more than {NESTING_MAX} levels of maps"));
        }
        Ok(Self::Map(Rc::new(Map { entries, depth })))
    }

    /// Returns the text of an argument whose type has been checked.
    pub(super) fn as_text(&self) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        if let Self::Text(text) = self { text } else { &EMPTY }
    }

    /// Returns the number of an argument whose type has been checked.
    pub(super) const fn as_int(&self) -> i64 {
        if let Self::Int(number, _) = self { *number } else { 0 }
    }

    /// Returns the length of a text, a list or a map.
    pub(super) fn length(&self) -> Option<usize> {
        match self {
            Self::Text(text) => Some(text.len()),
            Self::List(list) => Some(list.items.borrow().len()),
            Self::Map(map) => Some(map.entries.len()),
            _ => None,
        }
    }

    /// Returns `true` unless the value is zero or empty.
    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Nil => false,
            Self::Bool(is_true) => *is_true,
            Self::Int(number, _) => *number != 0,
            Self::Float(number) => *number != 0.0,
            Self::Complex(real, imaginary) => *real != 0.0 || *imaginary != 0.0,
            other => other.length() != Some(0),
        }
    }

    /// Returns the names and values of the fields of a structure.
    pub(super) fn fields(&self) -> Vec<(&'static str, Self)> {
        let names: &[&str] = match self {
            Self::Pair(_) => &["Key", "Value"],
            Self::Service(_) => &["Target", "Port", "Priority", "Weight"],
            _ => &[],
        };
        names.iter().filter_map(|name| Some((*name, self.field(name.as_bytes())?))).collect()
    }

    /// Returns a field of a structure.
    pub(super) fn field(&self, name: &[u8]) -> Option<Self> {
        let short = |number: u16| Self::Int(number.into(), IntType::Uint16);
        Some(match (self, name) {
            (Self::Pair(pair), b"Key") => Self::Text(pair.0.clone()),
            (Self::Pair(pair), b"Value") => Self::Text(pair.1.clone()),
            (Self::Service(record), b"Target") => Self::text(record.target.clone()),
            (Self::Service(record), b"Port") => short(record.port),
            (Self::Service(record), b"Priority") => short(record.priority),
            (Self::Service(record), b"Weight") => short(record.weight),
            _ => return None,
        })
    }

    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Nil => "<nil>",
            Self::Bool(_) => "bool",
            Self::Int(_, IntType::Int) => "int",
            Self::Int(_, IntType::Int64) => "int64",
            Self::Int(_, IntType::Uint8) => "uint8",
            Self::Int(_, IntType::Uint16) => "uint16",
            Self::Int(_, IntType::Month) => "time.Month",
            Self::Int(_, IntType::Weekday) => "time.Weekday",
            Self::Float(_) => "float64",
            Self::Complex(..) => "complex128",
            Self::Text(_) => "string",
            Self::List(list) => match list.item {
                ItemType::Any => "[]interface {}",
                ItemType::Text => "[]string",
                ItemType::Int => "[]int",
                ItemType::Pair => "memkv.KVPairs",
                ItemType::SortedPair => "[]memkv.KVPair",
                ItemType::Service => "[]*net.SRV",
            },
            Self::Map(_) => "map[string]interface {}",
            Self::Pair(_) => "memkv.KVPair",
            Self::Service(_) => "*net.SRV",
            Self::Time(_) => "time.Time",
        }
    }
}
