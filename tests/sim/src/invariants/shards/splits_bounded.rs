//! Splits stay within their bound (ours): the cluster splits a shard for its size only if the shard has been that large
//! since its last split. Nothing merges shards, so a needless split stays for ever.

/// The name of the property.
pub const NAME: &str = "splits stay within their bound";

/// Checks the greatest sizes that shards had before their splits. So many `others` may have another reason than the size.
///
/// # Errors
/// If more shards were split that were not above the limit. With a limit of 0 none is.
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
