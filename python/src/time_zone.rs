//! Supports `SET TimeZone` in `Cache.sql`, with all the spellings that the server accepts.

use datafusion::common::Result;
use datafusion::sql::parser::{ResetStatement, Statement};
use datafusion::sql::sqlparser::ast::{Expr, Ident, ObjectName, Set, Statement as Sql, Value};
use flightcache_functions::zone_name;

const NAMES: [&str; 4] = ["timezone", "time_zone", "time.zone", "datafusion.execution.time_zone"];

/// Validates a statement that sets the time zone, and rewrites it in `DataFusion`'s syntax. `DataFusion` itself would accept any
/// text as a zone.
pub(crate) fn check_setting(statement: &mut Statement) -> Result<()> {
    let Statement::Statement(sql) = statement else { return Ok(()) };
    let value = match &**sql {
        Sql::Set(Set::SetTimeZone { local: false, value }) => value.to_string(),
        Sql::Set(Set::SingleAssignment { scope: None, variable, values, .. })
            if values.len() == 1 && NAMES.contains(&variable.to_string().to_lowercase().as_str()) =>
        {
            values[0].to_string()
        }
        _ => return Ok(()),
    };
    let variable = ObjectName::from(vec![Ident::new(NAMES[0])]);
    if ["default", "local"].contains(&value.to_lowercase().as_str()) {
        *statement = Statement::Reset(ResetStatement::Variable(variable));
    } else {
        let zone = Value::SingleQuotedString(zone_name(value.trim_matches(['\'', '"']))?.to_string());
        **sql = Sql::Set(Set::SingleAssignment { scope: None, hivevar: false, variable, values: vec![Expr::value(zone)] });
    }
    Ok(())
}
