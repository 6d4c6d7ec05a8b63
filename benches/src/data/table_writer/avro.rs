//! Avro's binary encoding and container files, as far as manifests need them.
//!
//! `apache_avro` drops `"logicalType": "map"` from a schema that it parses, and Iceberg's specification requires that attribute. Here a
//! schema goes into the file as it is given.

/// The marker that ends the file's header and each block. Avro allows any 16 bytes.
const SYNC_MARKER: &[u8; 16] = b"flightcache-sync";

/// A buffer of Avro-encoded values. A record is encoded by writing its fields in order.
#[derive(Default)]
pub(super) struct Encoder(Vec<u8>);

impl Encoder {
    /// Writes an `int` or a `long`, zigzag-encoded in groups of seven bits.
    pub(super) fn long(&mut self, value: i64) {
        let mut rest = ((value << 1) ^ (value >> 63)) as u64;
        while rest >= 0x80 {
            self.0.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.0.push(rest as u8);
    }

    /// Writes a non-negative number as a `long`.
    pub(super) fn count(&mut self, value: u64) {
        self.long(value as i64);
    }

    /// Writes a value of type `bytes` or `string`.
    pub(super) fn bytes(&mut self, value: impl AsRef<[u8]>) {
        self.count(value.as_ref().len() as u64);
        self.0.extend(value.as_ref());
    }

    /// Writes a union of `null` and one other type.
    pub(super) fn optional<T>(&mut self, value: Option<T>, encode: impl FnOnce(&mut Self, T)) {
        self.long(value.is_some().into());
        if let Some(value) = value {
            encode(self, value);
        }
    }

    /// Writes an `array`. This also writes a `map`, if `encode` starts each item with its key.
    pub(super) fn array<T>(&mut self, items: impl IntoIterator<Item = T>, encode: impl Fn(&mut Self, T)) {
        let items: Vec<T> = items.into_iter().collect();
        if !items.is_empty() {
            self.count(items.len() as u64);
        }
        for item in items {
            encode(self, item);
        }
        self.count(0);
    }
}

/// Returns an uncompressed Avro container file that has all `records` in one block.
pub(super) fn container<T>(
    schema: &str,
    metadata: &[(&str, String)],
    records: &[T],
    encode: impl Fn(&mut Encoder, &T),
) -> Vec<u8> {
    let mut block = Encoder::default();
    for record in records {
        encode(&mut block, record);
    }
    let mut file = Encoder(b"Obj\x01".to_vec());
    let own = [("avro.schema", schema.to_owned()), ("avro.codec", "null".to_owned())];
    file.array(own.iter().chain(metadata), |file, (key, value)| {
        file.bytes(key);
        file.bytes(value);
    });
    file.0.extend(SYNC_MARKER);
    file.count(records.len() as u64);
    file.bytes(block.0);
    file.0.extend(SYNC_MARKER);
    file.0
}
