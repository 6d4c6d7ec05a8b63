//! Appends short values without a call of `memcpy` or a branch on their length, which would cost more than the values do.

/// Appends the first `length` of `bytes`.
#[inline]
pub fn write_prefix<const N: usize>(out: &mut Vec<u8>, bytes: [u8; N], length: usize) {
    let end = out.len() + length;
    out.extend_from_slice(&bytes);
    out.truncate(end);
}

/// Number of bytes that [`write_start`] copies for a short text. A buffer needs that much spare capacity to avoid growing.
pub(super) const SHORT_BYTES: usize = 32;

/// Appends `source[..length]`.
#[inline]
pub(super) fn write_start(out: &mut Vec<u8>, source: &[u8], length: usize) {
    match source.first_chunk::<SHORT_BYTES>() {
        Some(block) if length <= SHORT_BYTES => write_prefix(out, *block, length),
        _ => out.extend_from_slice(&source[..length]),
    }
}

/// Appends a number with at least `width` digits. `width` is at least 1.
pub fn write_padded(out: &mut Vec<u8>, mut value: u64, mut width: usize) {
    if value >= 100_000_000 || width > 8 {
        write_padded(out, value / 100_000_000, width.max(9) - 8);
        value %= 100_000_000;
        width = 8;
    }
    // Split the word into two lanes of four digits, four lanes of two digits, and eight lanes of one digit. The first digit ends
    // in the lowest byte. For numbers this small, `* 10_486 >> 20` divides each lane by 100, and `* 103 >> 10` by 10.
    let fours = (value / 10_000) | ((value % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x7f_0000_007f;
    let twos = hundreds | ((fours - hundreds * 100) << 16);
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    let digits = tens | ((twos - tens * 10) << 8);
    let omitted = (digits.trailing_zeros() as usize / 8).min(8 - width);
    write_prefix(out, ((digits | u64::from_le_bytes([b'0'; 8])) >> (omitted * 8)).to_le_bytes(), 8 - omitted);
}
