//! Common time zone abbreviations, each with a fixed offset. An ambiguous abbreviation, such as `IST`, has `PostgreSQL`'s
//! meaning.

const ABBREVIATIONS: [(&str, &str); 28] = [
    ("-10:00", "HST"),
    ("-09:00", "AKST"),
    ("-08:00", "PST AKDT"),
    ("-07:00", "MST PDT"),
    ("-06:00", "CST MDT"),
    ("-05:00", "EST CDT COT PET"),
    ("-04:00", "AST EDT BOT"),
    ("-03:30", "NST"),
    ("-03:00", "ADT BRT CLST UYT"),
    ("-02:30", "NDT"),
    ("+00:00", "UTC UT UCT GMT WET Z ZULU"),
    ("+01:00", "CET MET MEZ BST WAT"),
    ("+02:00", "EET CEST MEST MESZ SAST IST"),
    ("+03:00", "EEST EAT IDT"),
    ("+04:30", "AFT"),
    ("+05:00", "PKT UZT"),
    ("+05:45", "NPT"),
    ("+06:00", "BDT BTT"),
    ("+06:30", "MMT"),
    ("+07:00", "ICT"),
    ("+08:00", "AWST HKT MYT PHT"),
    ("+09:00", "JST KST"),
    ("+09:30", "ACST"),
    ("+10:00", "AEST"),
    ("+10:30", "ACDT"),
    ("+11:00", "AEDT"),
    ("+12:00", "NZST FJT"),
    ("+13:00", "NZDT"),
];

/// Returns the UTC offset of a time zone abbreviation in any letter case, such as `-08:00` for `PST`.
pub fn offset_of_abbreviation(name: &str) -> Option<&'static str> {
    let has_name = |names: &str| names.split(' ').any(|known| known.eq_ignore_ascii_case(name));
    ABBREVIATIONS.iter().find(|(_, names)| has_name(names)).map(|(offset, _)| *offset)
}
