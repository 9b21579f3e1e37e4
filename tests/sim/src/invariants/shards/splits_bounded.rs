//! Splits respect the size limit (specific to kv): the cluster splits a shard because of its size only if the shard
//! exceeded the limit at some point since its last split. Shards are never merged, so an unnecessary split is
//! permanent.

/// The property name that failure reports use when a shard is split unnecessarily.
pub const NAME: &str = "splits stay within their bound";

/// Checks that shards were only split after exceeding `split_bytes`. `sizes` holds the peak size of each shard before
/// its split. `others` is the number of splits that are allowed for reasons other than size.
///
/// # Errors
/// Fails if more than `others` shards were split without exceeding the limit. If `split_bytes` is 0, no shard counts as
/// exceeding the limit.
pub fn check(sizes: &[u64], split_bytes: u64, others: u64) -> Result<(), String> {
    let small: Vec<_> = sizes.iter().filter(|bytes| split_bytes == 0 || **bytes <= split_bytes).collect();
    if small.len() as u64 > others {
        return Err(format!(
            "shards of {small:?} bytes were split at a limit of {split_bytes}; {others} had another reason"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_shard_needs_another_reason() {
        assert_eq!(check(&[101, 100], 100, 1), Ok(()));
        check(&[101, 100], 100, 0).unwrap_err();
        check(&[101], 0, 0).unwrap_err();
    }
}
