use super::*;

fn parse(text: &str) -> Address {
    Address::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

#[test]
fn spellings_of_one_database_are_equal() {
    let expected = parse("postgresql://reader@db/lake");
    for text in [
        "postgres://reader@db:5432/lake",
        "  POSTGRESQL://reader@db/lake\n",
        "postgresql:///lake?host=db&user=reader",
        "host=db dbname=lake user=reader",
        "host = 'db'  dbname=other dbname=lake user='reader' password=''",
        "postgres:dbname=lake host=db user=reader",
        "ducklake:postgres: dbname=lake host=db user=reader",
        "ducklake:postgres:postgresql://reader@db/lake",
        "ducklake:postgresql://reader@db/lake",
    ] {
        assert_eq!(parse(text), expected, "{text}");
    }
}

#[test]
fn printed_addresses_parse_again() {
    for (text, printed) in [
        ("postgres:", "postgresql://"),
        ("port=5433 dbname=lake", "postgresql://:5433/lake"),
        ("host=/run/postgresql dbname='a b/c@d'", "postgresql://%2Frun%2Fpostgresql/a%20b%2Fc%40d"),
        ("host=::1,b port=1,5432 user=me@corp", "postgresql://me%40corp@[::1]:1,b"),
        ("hostaddr=10.0.0.1,10.0.0.2", "postgresql://,?hostaddr=10.0.0.1,10.0.0.2"),
        ("host=db sslrootcert=/a&b.pem options='-c x=1'", "postgresql://db?options=-c%20x%3D1&sslrootcert=/a%26b.pem"),
        ("postgres://db/lake?ssl=true&pgbouncer=true", "postgresql://db/lake?pgbouncer=true&sslmode=require"),
        ("ducklake:sqlite:/data/a%20b.sqlite", "sqlite:///data/a%20b.sqlite"),
        ("sqlite:data/lake.sqlite", "sqlite:data/lake.sqlite"),
    ] {
        assert_eq!(parse(text).to_string(), printed);
        assert_eq!(parse(printed), parse(text));
    }
}

#[test]
fn passwords_are_decoded_and_masked() {
    let address = parse(r"host=db user=u password='p@ /\'\\'");
    assert_eq!(address, parse("postgresql://u:p%40%20%2F%27%5C@db"));
    assert_eq!(address, parse("postgresql://u@db?password=p@%20/'%5C"));
    assert_ne!(address, parse("postgresql://u:other@db"));
    assert!(address.has_password());
    assert_eq!(format!("{address} {address:?}"), "postgresql://u:********@db postgresql://u:********@db");
    assert!(parse(&address.to_string()).has_password());
    assert!(!parse("postgresql://u@db").has_password());
}

#[test]
fn mistakes_are_refused_without_quoting_them() {
    for text in [
        "hunter2",
        "postgresql://u:hunter2",
        "postgresql://u:12/hunter2@db/lake",
        "postgresql://u:12?hunter2@db/lake",
        "postgresql://u:a@b/hunter2@db/lake",
        "postgresql://db/lake&password=hunter2",
        "postgresql://db?password=a&hunter2=b",
        "postgresql://u:hunter2%FF@db",
        "postgresql://u:hunter2%00@db",
        "postgresql://[hunter2",
        "password=a hunter2",
        "password=a hunter2=b",
        "password='hunter2",
        "user= password=hunter2",
        "host=db;password=hunter2",
        "host=u:hunter2@db",
        "dbname=postgresql://u:hunter2@db",
        "port=hunter2",
        "hostaddr=hunter2",
        "sslmode=hunter2",
        "connect_timeout=hunter2",
        "sslpassword=hunter2",
        "host=a,b,c port=1,2",
        "sqlite:",
        "sqlite::memory:",
        "ducklake:",
    ] {
        let error = Address::parse(text).unwrap_err();
        assert_eq!(error.kind, ErrorKind::InvalidRequest, "{text}");
        assert!(!error.message.contains("hunter2"), "{error}");
    }
}

#[test]
fn other_databases_are_refused_with_advice() {
    for text in
        ["ducklake:x.ducklake", "ducklake:duckdb:x.db", "x.duckdb", "ducklake:md:lake", "ducklake:mysql:db=lake", "mysql://db"]
    {
        let error = Address::parse(text).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unsupported, "{text}");
        assert!(error.message.contains("PostgreSQL or SQLite"), "{error}");
    }
}

#[test]
fn identity_names_only_the_database() {
    assert_eq!(parse("postgresql://u:p@DB,[::1]:1/lake?sslmode=require").identity(), "postgresql://db:5432,[::1]:1/lake");
    assert_eq!(parse("hostaddr=10.0.0.1 dbname=lake").identity(), "postgresql://10.0.0.1:5432/lake");
    assert_eq!(parse("sqlite:////data/./lake.sqlite").identity(), "sqlite:///data/lake.sqlite");
}

#[test]
fn files_can_be_resolved() {
    let resolve = |text| {
        let mut address = parse(text);
        for file in address.files_mut() {
            *file = Path::new("/etc").join(file.as_path());
        }
        address
    };
    assert_eq!(resolve("sqlite:lake.sqlite"), parse("sqlite:///etc/lake.sqlite"));
    assert_eq!(resolve("sslrootcert=a sslcert=b sslkey=/c"), parse("sslrootcert=/etc/a sslcert=/etc/b sslkey=/c"));
    assert_eq!(resolve("sslrootcert=system"), parse("sslrootcert=system"));
}
