//! Functions that every template of Go has.

use std::cmp::Ordering;
use std::rc::Rc;

use super::call::Type::{Any, Text};
use super::call::{Function, Outcome};
use super::value::{IntType, Value};
use super::{printf, quote};

const INCOMPATIBLE: &str = "incompatible types for comparison";

pub(super) const ALL: &[Function] = &[
    // The run returns the deciding argument itself, if it is not the last one.
    Function::new("and", &[Any], |_, all| Ok(all[all.len() - 1].clone())).with_rest(Any),
    Function::new("or", &[Any], |_, all| Ok(all[all.len() - 1].clone())).with_rest(Any),
    Function::new("not", &[Any], |_, all| Ok(Value::Bool(!all[0].is_true()))),
    Function::new("eq", &[Any], |_, all| equals_any(&all[0], &all[1..])).with_rest(Any),
    Function::new("ne", &[Any, Any], |_, all| Ok(Value::Bool(!equals(&all[0], &all[1])?))),
    Function::new("lt", &[Any, Any], |_, all| compare(all, Ordering::is_lt)),
    Function::new("le", &[Any, Any], |_, all| compare(all, Ordering::is_le)),
    Function::new("gt", &[Any, Any], |_, all| compare(all, Ordering::is_gt)),
    Function::new("ge", &[Any, Any], |_, all| compare(all, Ordering::is_ge)),
    Function::new("len", &[Any], |_, all| {
        all[0]
            .length()
            .map(Value::count)
            .ok_or_else(|| format!("len of type {}", all[0].type_name()))
    }),
    Function::new("index", &[Any], |_, all| {
        all[1..].iter().try_fold(all[0].clone(), |of, at| index(&of, at))
    })
    .with_rest(Any),
    Function::new("slice", &[Any], |run, all| {
        let part = slice(&all[0], &all[1..])?;
        if let Value::List(copy) = &part {
            run.spend(copy.items.borrow().len())?;
        }
        Ok(part)
    })
    .with_rest(Any),
    // No value is a function.
    Function::new("call", &[Any], |_, all| {
        Err(format!("non-function of type {}", all[0].type_name()))
    })
    .with_rest(Any),
    Function::new("print", &[], |_, all| printf::print(all).map(Value::text)).with_rest(Any),
    Function::new("println", &[], |_, all| printf::println(all).map(Value::text)).with_rest(Any),
    Function::new("printf", &[Text], |_, all| {
        printf::printf(all[0].as_text(), &all[1..]).map(Value::text)
    })
    .with_rest(Any),
    Function::new("html", &[], |_, all| escaped(all, quote::html)).with_rest(Any),
    Function::new("js", &[], |_, all| escaped(all, quote::javascript)).with_rest(Any),
    Function::new("urlquery", &[], |_, all| escaped(all, quote::query)).with_rest(Any),
];

fn equals_any(first: &Value, others: &[Value]) -> Outcome {
    if others.is_empty() {
        return Err("missing argument for comparison".to_owned());
    }
    for other in others {
        if equals(first, other)? {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
}

#[expect(clippy::float_cmp, reason = "the template asks for it")]
fn equals(left: &Value, right: &Value) -> Result<bool, String> {
    Ok(match (left, right) {
        (Value::Nil, other) | (other, Value::Nil) => matches!(other, Value::Nil),
        (Value::Bool(left), Value::Bool(right)) => left == right,
        (Value::Int(left, _), Value::Int(right, _)) => left == right,
        (Value::Float(left), Value::Float(right)) => left == right,
        (Value::Complex(a, b), Value::Complex(c, d)) => a == c && b == d,
        (Value::Text(left), Value::Text(right)) => left == right,
        (Value::Pair(left), Value::Pair(right)) => left == right,
        (Value::Service(left), Value::Service(right)) => Rc::ptr_eq(left, right),
        (Value::Time(left), Value::Time(right)) => left == right,
        (Value::List(_), Value::List(_)) | (Value::Map(_), Value::Map(_)) => {
            return Err(format!("non-comparable type {}", left.type_name()));
        }
        _ => return Err(INCOMPATIBLE.to_owned()),
    })
}

fn compare(all: &[Value], is_wanted: fn(Ordering) -> bool) -> Outcome {
    let is_ordered = |value| matches!(value, &Value::Int(..) | &Value::Float(_) | &Value::Text(_));
    let order = match (&all[0], &all[1]) {
        (Value::Int(left, _), Value::Int(right, _)) => Some(left.cmp(right)),
        (Value::Float(left), Value::Float(right)) => left.partial_cmp(right),
        (Value::Text(left), Value::Text(right)) => Some(left.cmp(right)),
        _ if all.iter().all(is_ordered) => return Err(INCOMPATIBLE.to_owned()),
        _ => return Err("invalid type for comparison".to_owned()),
    };
    Ok(Value::Bool(order.is_some_and(is_wanted)))
}

fn index(whole: &Value, at: &Value) -> Outcome {
    match (whole, at) {
        (Value::Map(map), Value::Text(key)) => {
            Ok(map.entries.get(key).cloned().unwrap_or(Value::Nil))
        }
        (Value::Map(_), _) => Err(format!("value has type {}; should be string", at.type_name())),
        (Value::List(list), _) => {
            let items = list.items.borrow();
            Ok(items[position(at, items.len())?].clone())
        }
        (Value::Text(text), _) => {
            Ok(Value::Int(text[position(at, text.len())?].into(), IntType::Uint8))
        }
        (Value::Nil, _) => Err("index of untyped nil".to_owned()),
        _ => Err(format!("can't index item of type {}", whole.type_name())),
    }
}

/// Returns an index that is less than `limit`.
fn position(at: &Value, limit: usize) -> Result<usize, String> {
    let Value::Int(number, _) = at else {
        return Err(format!("cannot index slice/array with type {}", at.type_name()));
    };
    let position = usize::try_from(*number).ok().filter(|position| *position < limit);
    position.ok_or_else(|| format!("index out of range: {number}"))
}

fn slice(whole: &Value, indexes: &[Value]) -> Outcome {
    let bounds = |length: usize, indexes_max: usize| {
        if indexes.len() > indexes_max {
            return Err(format!("too many slice indexes: {}", indexes.len()));
        }
        let mut bounds = [0, length, length];
        for (bound, at) in bounds.iter_mut().zip(indexes) {
            *bound = position(at, length + 1)?;
        }
        match bounds.windows(2).find(|pair| pair[0] > pair[1]) {
            Some(pair) => Err(format!("invalid slice index: {} > {}", pair[0], pair[1])),
            None => Ok(bounds[0]..bounds[1]),
        }
    };
    match whole {
        Value::Text(text) => Ok(Value::Text(text.slice(bounds(text.len(), 2)?))),
        Value::List(list) => {
            let items = list.items.borrow();
            Ok(Value::list(list.item, items[bounds(items.len(), 3)?].iter().cloned()))
        }
        _ => Err(format!("can't slice item of type {}", whole.type_name())),
    }
}

fn escaped(all: &[Value], escape: fn(&[u8]) -> Vec<u8>) -> Outcome {
    let shown = |value: &Value| match value {
        Value::Nil => Value::text(printf::NO_VALUE),
        other => other.clone(),
    };
    Ok(Value::text(escape(&printf::print(&all.iter().map(shown).collect::<Vec<_>>())?)))
}
