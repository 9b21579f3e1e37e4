//! The arithmetic of counters. It shares no code with the core's, so that the checkers notice a mistake there.

use kv_core::{
    counter::{Bounds, IncrementError},
    types::Value,
};

/// Returns the sum of the counter `value` and `by`, or the reason why a shard must reject that increment. An absent
/// counter is 0.
///
/// # Errors
/// Fails if the value is not a counter, or if the sum passes a bound or overflows.
pub fn sum(value: Option<&Value>, by: i64, bounds: Bounds) -> Result<i64, IncrementError> {
    let text = value.map_or("0".into(), |value| String::from_utf8_lossy(value.as_bytes()));
    let value = text.parse().ok().filter(|number: &i64| number.to_string() == text).ok_or(IncrementError::NoNumber)?;
    let exact = i128::from(value) + i128::from(by);
    let is_below = bounds.at_least().is_some_and(|bound| exact < bound.into());
    let is_above = bounds.at_most().is_some_and(|bound| exact > bound.into());
    let is_out = match by {
        ..0 => is_below,
        0 => is_below || is_above,
        1.. => is_above,
    };
    if is_out { Err(IncrementError::OutOfBounds { value }) } else { exact.try_into().or(Err(IncrementError::Overflow)) }
}
