//! Decodes deletion vectors, which Delta and Iceberg store in the same format:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of the next two parts, big-endian |
//! | 4 | `D1 D3 39 64` |
//! | any | a 64-bit Roaring bitmap of row positions, in the portable format |
//! | 4 | the CRC-32 of those two parts, big-endian |

use roaring::RoaringTreemap;

const MAGIC: [u8; 4] = [0xD1, 0xD3, 0x39, 0x64];

/// Decodes a deletion vector into the deleted row positions. Fails unless their number equals `cardinality`, which the metadata
/// states.
pub(crate) fn read_deletion_vector(bytes: &[u8], cardinality: u64) -> Result<RoaringTreemap, String> {
    let cut_off = || "the deletion vector is cut off".to_owned();
    let (length, rest) = bytes.split_first_chunk().ok_or_else(cut_off)?;
    let (vector, checksum) = rest.split_last_chunk().ok_or_else(cut_off)?;
    if u32::from_be_bytes(*length) as usize != vector.len() {
        return Err("the deletion vector has another length than the metadata states".to_owned());
    }
    let mut crc = flate2::Crc::new();
    crc.update(vector);
    if crc.sum() != u32::from_be_bytes(*checksum) {
        return Err("the deletion vector's checksum is wrong".to_owned());
    }
    let bitmap = vector.strip_prefix(&MAGIC).ok_or("the deletion vector lacks its magic bytes")?;
    let positions = RoaringTreemap::deserialize_from(bitmap).map_err(|e| format!("the deletion vector's bitmap: {e}"))?;
    if positions.len() != cardinality {
        return Err(format!("the deletion vector has {} rows, and the metadata states {cardinality}", positions.len()));
    }
    Ok(positions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_damage_is_found() {
        let positions: RoaringTreemap = [0, 7, 1 << 33].into_iter().collect();
        let mut vector = MAGIC.to_vec();
        positions.serialize_into(&mut vector).unwrap();
        let mut crc = flate2::Crc::new();
        crc.update(&vector);
        let bytes = [&(vector.len() as u32).to_be_bytes()[..], &vector, &crc.sum().to_be_bytes()].concat();
        assert_eq!(read_deletion_vector(&bytes, 3).unwrap(), positions);
        assert!(read_deletion_vector(&bytes, 2).is_err());
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(read_deletion_vector(&flipped, 3).is_err() && read_deletion_vector(&bytes[..at], 3).is_err(), "{at}");
        }
    }
}
