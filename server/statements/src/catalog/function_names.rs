//! The names of the scalar functions, in the groups in which drivers list them.

use datafusion::execution::SessionState;
use datafusion::logical_expr::scalar_doc_sections::{
    DOC_SECTION_DATETIME, DOC_SECTION_MATH, DOC_SECTION_REGEX, DOC_SECTION_STRING,
};

/// The names of the scalar functions by category. Each list is sorted, and includes aliases.
#[derive(Debug, Default)]
pub struct FunctionNames {
    pub numeric: Vec<String>,
    pub string: Vec<String>,
    pub datetime: Vec<String>,
    pub other: Vec<String>,
}

impl FunctionNames {
    pub(crate) fn of(session: &SessionState) -> Self {
        let mut functions: Vec<_> = session.scalar_functions().iter().collect();
        functions.sort_by_key(|(name, _)| *name);
        let mut names = Self::default();
        for (name, function) in functions {
            let group = match function.documentation().map(|documentation| documentation.doc_section.label) {
                // Skip the planner's internal functions.
                _ if name.starts_with('_') || flightcache_datafusion::checked::is_function(name) => continue,
                Some(label) if label == DOC_SECTION_MATH.label => &mut names.numeric,
                Some(label) if label == DOC_SECTION_STRING.label || label == DOC_SECTION_REGEX.label => &mut names.string,
                Some(label) if label == DOC_SECTION_DATETIME.label => &mut names.datetime,
                _ => &mut names.other,
            };
            group.push(name.clone());
        }
        names
    }
}
