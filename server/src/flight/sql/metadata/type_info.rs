//! Handles `GetXdbcTypeInfo`, which lists the SQL types under the names used in `CAST` and in column metadata.

use std::sync::LazyLock;

use arrow_flight::sql::metadata::{XdbcTypeInfo, XdbcTypeInfoData, XdbcTypeInfoDataBuilder};
use arrow_flight::sql::{Nullable, Searchable, XdbcDataType};
use flightcache_proto::{Error, Result};

pub(super) fn types() -> Result<&'static XdbcTypeInfoData> {
    static TYPES: LazyLock<std::result::Result<XdbcTypeInfoData, String>> = LazyLock::new(|| {
        let mut types = XdbcTypeInfoDataBuilder::new();
        let number = |type_name: &str, data_type, bits, is_unsigned| XdbcTypeInfo {
            column_size: Some(bits),
            num_prec_radix: Some(2),
            unsigned_attribute: Some(is_unsigned),
            ..of_type(type_name, data_type)
        };
        for info in [
            of_type("BOOLEAN", XdbcDataType::XdbcBit),
            number("TINYINT", XdbcDataType::XdbcTinyint, 8, false),
            number("SMALLINT", XdbcDataType::XdbcSmallint, 16, false),
            number("INTEGER", XdbcDataType::XdbcInteger, 32, false),
            number("BIGINT", XdbcDataType::XdbcBigint, 64, false),
            number("TINYINT UNSIGNED", XdbcDataType::XdbcTinyint, 8, true),
            number("SMALLINT UNSIGNED", XdbcDataType::XdbcSmallint, 16, true),
            number("INTEGER UNSIGNED", XdbcDataType::XdbcInteger, 32, true),
            number("BIGINT UNSIGNED", XdbcDataType::XdbcBigint, 64, true),
            number("REAL", XdbcDataType::XdbcReal, 24, false),
            number("DOUBLE", XdbcDataType::XdbcDouble, 53, false),
            XdbcTypeInfo {
                column_size: Some(76),
                num_prec_radix: Some(10),
                create_params: Some(vec!["precision".to_owned(), "scale".to_owned()]),
                minimum_scale: Some(0),
                maximum_scale: Some(76),
                fixed_prec_scale: true,
                unsigned_attribute: Some(false),
                ..of_type("DECIMAL", XdbcDataType::XdbcDecimal)
            },
            quoted(of_type("DATE", XdbcDataType::XdbcDate)),
            quoted(of_type("TIME", XdbcDataType::XdbcTime)),
            quoted(of_type("TIMESTAMP", XdbcDataType::XdbcTimestamp)),
            quoted(of_type("TIMESTAMP WITH TIME ZONE", XdbcDataType::XdbcTimestamp)),
            quoted(of_type("INTERVAL", XdbcDataType::XdbcInterval)),
            XdbcTypeInfo { case_sensitive: true, ..quoted(of_type("VARCHAR", XdbcDataType::XdbcVarchar)) },
            of_type("BYTEA", XdbcDataType::XdbcVarbinary),
        ] {
            types.append(info);
        }
        types.build().map_err(|e| e.to_string())
    });
    TYPES.as_ref().map_err(|e| Error::internal(format!("GetXdbcTypeInfo: {e}")))
}

fn of_type(type_name: &str, data_type: XdbcDataType) -> XdbcTypeInfo {
    XdbcTypeInfo {
        type_name: type_name.to_owned(),
        data_type,
        sql_data_type: data_type,
        nullable: Nullable::NullabilityNullable,
        searchable: Searchable::Full,
        auto_increment: Some(false),
        local_type_name: Some(type_name.to_owned()),
        ..XdbcTypeInfo::default()
    }
}

fn quoted(info: XdbcTypeInfo) -> XdbcTypeInfo {
    XdbcTypeInfo { literal_prefix: Some("'".to_owned()), literal_suffix: Some("'".to_owned()), ..info }
}
