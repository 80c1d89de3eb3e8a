//! Operations on keys, alone or in a transaction.
//!
//! All compares, even those of nested transactions, see the store as it was before the transaction.
//! Reads see the writes before them. All writes have the same revision.

use crate::mvcc::error::MvccError;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::range::{Range, RangeResult};
use crate::mvcc::snapshot::{NEWEST, Snapshot};
use crate::mvcc::store::Store;
use crate::mvcc::version::{KeyValue, Version};

/// Puts a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Put<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Lease to attach the key to; 0 for none.
    pub lease: i64,
    /// Returns the previous version too.
    pub prev_kv: bool,
    /// Keeps the current value.
    pub ignore_value: bool,
    /// Keeps the current lease.
    pub ignore_lease: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeleteRange<'a> {
    pub range: KeyRange<&'a [u8]>,
    /// Returns the deleted versions too.
    pub prev_kv: bool,
}

/// An operation on keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op<'a> {
    Range(Range<'a>),
    Put(Put<'a>),
    DeleteRange(DeleteRange<'a>),
    /// Conditional operations.
    Txn(Txn<'a>),
}

/// Required relation between a key's field and the given value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareResult {
    /// The field is equal.
    Equal,
    /// The field is greater.
    Greater,
    /// The field is less.
    Less,
    /// The field is different.
    NotEqual,
}

/// Compared field of a key, with the given value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareTarget<'a> {
    /// Number of puts since the key was created.
    Version(i64),
    /// Revision at which the key was created.
    Create(i64),
    /// Revision of the last put.
    Mod(i64),
    Value(&'a [u8]),
    Lease(i64),
}

/// A condition on every key of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compare<'a> {
    pub range: KeyRange<&'a [u8]>,
    /// Field and given value.
    pub target: CompareTarget<'a>,
    /// Required relation.
    pub result: CompareResult,
}

/// Conditions, with the operations for both results.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn<'a> {
    pub compare: Vec<Compare<'a>>,
    /// Operations if all conditions hold.
    pub success: Vec<Op<'a>>,
    /// Operations if one does not hold.
    pub failure: Vec<Op<'a>>,
}

/// Result of an operation. `revision` is that of the store after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpOutcome {
    /// Result of a read.
    Range {
        /// Current revision of the store, even if an older one was read.
        revision: i64,
        /// Keys that were read.
        result: RangeResult<Version>,
    },
    /// Result of a put.
    Put {
        revision: i64,
        /// Previous version, if it was requested.
        prev: Option<Version>,
    },
    /// Result of a delete.
    DeleteRange {
        revision: i64,
        /// Number of deleted keys.
        deleted: usize,
        /// Deleted versions, if they were requested.
        prev: Vec<Version>,
    },
    /// Result of a transaction.
    Txn(TxnOutcome),
}

/// Result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnOutcome {
    /// Revision of the store after the transaction.
    pub revision: i64,
    /// `true` if all conditions held.
    pub succeeded: bool,
    /// Results of the operations.
    pub responses: Vec<OpOutcome>,
}

impl<'a> Txn<'a> {
    /// Returns `true` if neither branch writes.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::DeleteRange(_) => false,
            Op::Txn(txn) => txn.is_read_only(),
        })
    }

    fn branch(&self, succeeded: bool) -> &[Op<'a>] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// Calls `look` for each operation that will be carried out, even in nested transactions.
    fn each_chosen(
        &self,
        branches: &mut std::slice::Iter<'_, bool>,
        look: &mut impl FnMut(&Op<'a>) -> Result<(), MvccError>,
    ) -> Result<(), MvccError> {
        let succeeded = branches.next().is_some_and(|succeeded| *succeeded);
        self.branch(succeeded).iter().try_for_each(|op| match op {
            Op::Txn(txn) => txn.each_chosen(branches, look),
            Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) => look(op),
        })
    }
}

/// Result of the conditions of a transaction and of those nested in it, in the order in which they
/// are reached.
type Branches = Vec<bool>;

impl Store {
    /// Carries out a transaction that [`super::check_txn`] has accepted.
    pub fn txn(&mut self, txn: &Txn<'_>) -> Result<TxnOutcome, MvccError> {
        let mut branches = Branches::new();
        self.state.decide(txn, &mut branches);
        self.check_chosen(txn, &branches)?;
        let outcome = self.run(txn, &mut branches.iter());
        self.commit();
        Ok(outcome)
    }

    /// Checks the operations that will be carried out. Like etcd, reports errors of puts before
    /// those of reads.
    fn check_chosen(&self, txn: &Txn<'_>, branches: &Branches) -> Result<(), MvccError> {
        txn.each_chosen(&mut branches.iter(), &mut |op| match op {
            Op::Put(put) => self.check_put(put),
            Op::Range(_) | Op::DeleteRange(_) | Op::Txn(_) => Ok(()),
        })?;
        txn.each_chosen(&mut branches.iter(), &mut |op| match op {
            Op::Range(range) => self.state.readable(range.revision).map(drop),
            Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) => Ok(()),
        })
    }

    fn run(&mut self, txn: &Txn<'_>, branches: &mut std::slice::Iter<'_, bool>) -> TxnOutcome {
        let succeeded = branches.next().is_some_and(|succeeded| *succeeded);
        let mut responses = Vec::with_capacity(txn.branch(succeeded).len());
        for op in txn.branch(succeeded) {
            responses.push(match op {
                Op::Put(put) => self.put(put),
                Op::DeleteRange(delete) => self.delete_range(delete),
                Op::Range(range) => {
                    let result = self.state.range(range).expect("its revision was checked");
                    let revision = self.revision_within();
                    OpOutcome::Range { revision, result: result.into_owned() }
                }
                Op::Txn(txn) => OpOutcome::Txn(self.run(txn, branches)),
            });
        }
        TxnOutcome { revision: self.revision_within(), succeeded, responses }
    }
}

impl Snapshot {
    /// Carries out a transaction that only reads; `None` if it could write.
    pub fn read_txn(&self, txn: &Txn<'_>) -> Option<Result<TxnOutcome, MvccError>> {
        txn.is_read_only().then(|| Store::from_snapshot(self.clone()).txn(txn))
    }

    fn decide(&self, txn: &Txn<'_>, branches: &mut Branches) {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        branches.push(succeeded);
        for op in txn.branch(succeeded) {
            if let Op::Txn(txn) = op {
                self.decide(txn, branches);
            }
        }
    }

    /// Returns `true` if a condition holds.
    ///
    /// A key that does not exist is compared as if all its fields were zero, but every compare of
    /// its value fails.
    fn holds(&self, compare: &Compare<'_>) -> bool {
        let mut versions = self.seen(compare.range, NEWEST).peekable();
        if versions.peek().is_none() {
            return !matches!(compare.target, CompareTarget::Value(_))
                && compare.holds_for(&KeyValue::default());
        }
        versions.all(|version| compare.holds_for(&version.fields()))
    }
}

impl Compare<'_> {
    fn holds_for(&self, fields: &KeyValue<'_>) -> bool {
        let order = match self.target {
            CompareTarget::Version(wanted) => fields.version.cmp(&wanted),
            CompareTarget::Create(wanted) => fields.create_revision.cmp(&wanted),
            CompareTarget::Mod(wanted) => fields.mod_revision.cmp(&wanted),
            CompareTarget::Value(wanted) => fields.value.cmp(wanted),
            CompareTarget::Lease(wanted) => fields.lease.cmp(&wanted),
        };
        match self.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::NotEqual => order.is_ne(),
        }
    }
}
