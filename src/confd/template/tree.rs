//! Syntax tree of a template.

use bytes::Bytes;

use super::call::Function;
use super::lex::Span;
use super::value::Value;

/// Position of a variable among those of its definition. `$` has the first one.
pub(super) type Slot = usize;

/// Template with a name.
#[derive(Debug)]
pub(super) struct Definition {
    pub(super) body: Vec<Node>,
    /// Number of its variables.
    pub(super) slots: usize,
}

#[derive(Debug)]
pub(super) enum Node {
    Text(Span),
    /// Prints the value, unless the pipeline sets a variable.
    Action(Pipeline),
    /// `if` or `with`, and each `else if` or `else with` after it.
    Choice {
        branches: Vec<Branch>,
        otherwise: Vec<Self>,
    },
    Range {
        items: Pipeline,
        body: Vec<Self>,
        otherwise: Vec<Self>,
    },
    Template {
        name: Bytes,
        dot: Option<Pipeline>,
        span: Span,
    },
    Break,
    Continue,
}

#[derive(Debug)]
pub(super) struct Branch {
    pub(super) condition: Pipeline,
    /// `true` for `with`.
    pub(super) sets_dot: bool,
    pub(super) body: Vec<Node>,
}

#[derive(Debug)]
pub(super) struct Pipeline {
    /// Variables that get the value.
    pub(super) variables: Vec<Slot>,
    pub(super) commands: Vec<Command>,
    pub(super) span: Span,
}

#[derive(Debug)]
pub(super) struct Command {
    pub(super) head: Operand,
    pub(super) arguments: Vec<Operand>,
    pub(super) span: Span,
}

/// Term with the fields after it: `$server.Key`.
#[derive(Debug)]
pub(super) struct Operand {
    pub(super) term: Term,
    pub(super) fields: Vec<Bytes>,
    pub(super) span: Span,
}

#[derive(Debug)]
pub(super) enum Term {
    Constant(Value),
    Dot,
    Variable(Slot),
    Function(&'static Function),
    Parentheses(Pipeline),
}
