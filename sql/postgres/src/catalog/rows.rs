//! The rows of the catalog's tables.

use std::collections::BTreeSet;

use arrow::array::RecordBatch;
use arrow::datatypes::{Field, Schema};
use datafusion::common::Result;

use super::listing::{Listing, Relation, oid_of};
use super::{RECEIVE_FUNCTIONS, Row, Table};
use crate::names::RESERVED;
use crate::types::{Scalar, Type};

macro_rules! row {
    ($($column:ident: $value:expr),* $(,)?) => { vec![$((stringify!($column), $value.to_string())),*] };
}

impl Table {
    /// For a catalog table with one row per column, such as `pg_attribute`, returns the names of the fields that identify the
    /// column's table. Returns an empty slice for other catalog tables.
    pub fn relation_keys(&self) -> &'static [&'static str] {
        match self.name {
            "pg_attribute" => &["attrelid"],
            "information_schema.columns" => &["table_name", "table_schema", "table_catalog"],
            "information_schema.element_types" => &["object_name", "object_schema", "object_catalog"],
            _ => &[],
        }
    }

    /// Returns the rows of this catalog table. For a table that describes columns, such as `pg_attribute`, it returns one stub
    /// row per relation, with only the [`Self::relation_keys`] filled in.
    pub fn rows(&self, listing: &Listing) -> Result<RecordBatch> {
        let user = listing.settings.get("session_authorization").map_or("", String::as_str);
        let relations = listing.relations.iter();
        let views = relations.clone().filter_map(|relation| Some((relation, relation.definition.as_ref()?)));
        let rows: Vec<Row> = match self.name {
            "pg_database" => listing.databases.iter().map(|name| row![oid: oid_of(name), datname: name]).collect(),
            "pg_namespace" => listing.schemas.iter().map(|(name, oid)| row![oid: oid, nspname: name]).collect(),
            "pg_class" => relations
                .map(|it| {
                    let kind = if it.definition.is_some() { "v" } else { "r" };
                    row![oid: it.oid, relname: it.name, relnamespace: listing.schemas[&it.schema], relkind: kind]
                })
                .collect(),
            "pg_tables" => relations
                .filter(|it| it.definition.is_none())
                .map(|it| row![schemaname: it.schema, tablename: it.name, tableowner: user])
                .collect(),
            "pg_views" => views
                .map(|(it, query)| row![schemaname: it.schema, viewname: it.name, viewowner: user, definition: query])
                .collect(),
            "pg_roles" => vec![row![oid: 10, rolname: user]],
            "pg_user" => vec![row![usename: user]],
            "pg_settings" => listing.settings.iter().map(|(name, value)| row![name: name, setting: value]).collect(),
            "pg_type" => Type::all().map(type_row).collect(),
            RECEIVE_FUNCTIONS => {
                let names: BTreeSet<_> = Type::all().flat_map(type_row).filter(|(column, _)| *column == "typreceive").collect();
                names.iter().map(|(_, name)| row![oid: oid_of(name), proname: name]).collect()
            }
            "pg_get_keywords" => RESERVED.split(' ').map(|word| row![word: word]).collect(),
            "information_schema.character_sets" => vec![row![default_collate_catalog: listing.database]],
            "information_schema.schemata" => listing
                .schemas
                .keys()
                .map(|name| row![catalog_name: listing.database, schema_name: name, schema_owner: user])
                .collect(),
            "information_schema.tables" => relations
                .map(|it| {
                    [keys(listing, it), row![table_type: if it.definition.is_some() { "VIEW" } else { "BASE TABLE" }]].concat()
                })
                .collect(),
            "information_schema.views" => {
                views.map(|(it, query)| [keys(listing, it), row![view_definition: query]].concat()).collect()
            }
            _ if self.is_empty() => Vec::new(),
            _ => relations.map(|it| keys(listing, it)).collect(),
        };
        self.batch(&rows)
    }

    /// Returns the rows that describe the columns of `relation`. This applies to catalog tables with [`Self::relation_keys`].
    pub fn columns_of(&self, listing: &Listing, relation: &Relation, schema: &Schema) -> Result<RecordBatch> {
        let rows = schema.fields().iter().zip(1..).filter_map(|(field, position)| {
            let own = match self.name {
                "pg_attribute" => attribute(field, position),
                "information_schema.columns" => column(field, position, &listing.database),
                _ => element_type(field, position, &listing.database)?,
            };
            Some([keys(listing, relation), own].concat())
        });
        self.batch(&rows.collect::<Vec<_>>())
    }
}

fn keys(listing: &Listing, relation: &Relation) -> Row {
    let Relation { oid, schema, name, .. } = relation;
    let of_table = row![attrelid: oid, table_catalog: listing.database, table_schema: schema, table_name: name];
    [of_table, row![object_catalog: listing.database, object_schema: schema, object_name: name]].concat()
}

/// Returns a column's row in `information_schema.element_types`, or `None` if the column is not an array.
fn element_type(field: &Field, position: usize, database: &str) -> Option<Row> {
    let item = Type::from(Some(Type::of_field(field)).filter(|of_type| of_type.is_array)?.scalar);
    let id = format!("a{position}");
    Some(
        row![collection_type_identifier: position, data_type: item, udt_catalog: database, udt_name: item.name(), dtd_identifier: id],
    )
}

fn type_row(of_type: Type) -> Row {
    let entry = of_type.entry();
    let mut row =
        row![oid: of_type.oid(), typname: of_type.name(), typlen: of_type.bytes(), typbyval: (1..=8).contains(&of_type.bytes())];
    row.extend(if of_type.is_array {
        row![typcategory: 'A', typelem: entry.scalar as u32, typinput: "array_in", typoutput: "array_out", typreceive: "array_recv", typsend: "array_send"]
    } else {
        let has_separator = matches!(entry.category, 'D' | 'T' | 'U') && entry.scalar != Scalar::Bytea || entry.scalar == Scalar::Numeric;
        let separator = if has_separator { "_" } else { "" };
        let [input, output, receive, send] = ["in", "out", "recv", "send"].map(|verb| format!("{}{separator}{verb}", entry.name));
        row![typcategory: entry.category, typarray: entry.array_oid, typinput: input, typoutput: output, typreceive: receive, typsend: send]
    });
    row
}

fn attribute(field: &Field, position: usize) -> Row {
    let of_type = Type::of_field(field);
    row![
        attname: field.name(),
        attnum: position,
        atttypid: of_type.oid(),
        attlen: of_type.bytes(),
        attndims: u8::from(of_type.is_array),
        atttypmod: Type::modifier(field.data_type()),
        attnotnull: !field.is_nullable(),
    ]
}

fn column(field: &Field, position: usize, database: &str) -> Row {
    let of_type = Type::of_field(field);
    let mut row = row![
        column_name: field.name(),
        ordinal_position: position,
        is_nullable: if field.is_nullable() { "YES" } else { "NO" },
        data_type: if of_type.is_array { "ARRAY".to_owned() } else { of_type.to_string() },
        udt_catalog: database,
        udt_name: of_type.name(),
        dtd_identifier: position,
    ];
    row.extend(match (of_type.scalar, of_type.digits(Type::modifier(field.data_type()))) {
        _ if of_type.is_array => Vec::new(),
        (_, Some((precision, scale))) => row![numeric_precision: precision, numeric_precision_radix: 10, numeric_scale: scale],
        (Scalar::Int2 | Scalar::Int4 | Scalar::Int8, _) => {
            row![numeric_precision: of_type.bytes() * 8, numeric_precision_radix: 2, numeric_scale: 0]
        }
        (Scalar::Float4, _) => row![numeric_precision: f32::MANTISSA_DIGITS, numeric_precision_radix: 2],
        (Scalar::Float8, _) => row![numeric_precision: f64::MANTISSA_DIGITS, numeric_precision_radix: 2],
        (Scalar::Date, _) => row![datetime_precision: 0],
        (Scalar::Time | Scalar::Timestamp | Scalar::Timestamptz | Scalar::Interval, _) => row![datetime_precision: 6],
        (Scalar::Text, _) => row![character_octet_length: 1 << 30],
        _ => Vec::new(),
    });
    row
}
