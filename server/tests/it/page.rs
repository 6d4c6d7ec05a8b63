//! The page on the admin port: what it shows, and to whom.

use flightcache_server::Settings;
use serde_json::{Value, json};

use crate::store::TestStore;
use crate::support::{Cache, ask_admin, file, settings, until};

/// The header that the page sends with its own API requests.
const OWN: &str = "x-flightcache-page: 1\r\n";
const URL: &str = "s3://lake/t.parquet";

async fn cache() -> Cache {
    Cache::serving(file(0, 3_000, 1_000, 2)).await
}

async fn sql(cache: &Cache, statement: &str) -> (u16, Value) {
    let body = json!({ "statement": statement }).to_string();
    let (status, _, answer) = ask_admin(&cache.server, "POST /api/sql", OWN, &body).await;
    (status, serde_json::from_str(&answer).unwrap())
}

async fn figures(cache: &Cache) -> Value {
    let (status, _, figures) = ask_admin(&cache.server, "GET /api/figures", OWN, "").await;
    assert_eq!(status, 200, "{figures}");
    serde_json::from_str(&figures).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_website_reads_or_changes_anything() {
    let named = Settings { advertise: Some("grpc://Cache-0.Example:50051".to_owned()), ..settings() };
    let cache = Cache::lazily(named, TestStore::new()).await;
    let own = format!("host: {}\r\n{OWN}", cache.server.admin_addr());
    let foreign_name = format!("host: attacker.example:{}\r\n", cache.server.admin_addr().port());
    let status = async |what: &str, headers: &str, body: &str| ask_admin(&cache.server, what, headers, body).await.0;
    let statement = json!({ "statement": "SELECT 1" }).to_string();
    for (what, body) in [("GET /api/figures", ""), ("POST /api/sql", &*statement), ("POST /api/cancel", "{\"id\": \"a\"}")] {
        // A form or an image of another website cannot send the header.
        assert_eq!(status(what, "", body).await, 403, "{what}");
        assert_eq!(status(what, &format!("{own}origin: http://attacker.example\r\n"), body).await, 403, "{what}");
        // DNS rebinding: the other website's host name resolves to this server.
        assert_eq!(status(what, &format!("{foreign_name}{OWN}"), body).await, 403, "{what}");
        assert_eq!(status(&what.replace("POST", "OPTIONS").replace("GET", "OPTIONS"), &own, "").await, 405, "{what}");
    }
    assert_eq!(status("GET /", &foreign_name, "").await, 403);
    assert_eq!(status("GET /metrics", &foreign_name, "").await, 403);
    // Browsers send host names in lower case.
    assert_eq!(status("GET /", "host: cache-0.example:50052\r\n", "").await, 200);
    for changing in ["GET /api/sql", "GET /api/cancel"] {
        assert_eq!(status(changing, &own, "").await, 405, "{changing}");
    }
    let (status, head, page) = ask_admin(&cache.server, "GET /", "", "").await;
    assert!(status == 200 && page.contains("<title>Flightcache</title>") && !page.contains("://"), "{page}");
    let policy = "content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; \
                  form-action 'none'; frame-ancestors 'none'";
    assert!(head.lines().any(|line| line == policy), "{head}");
    let same_origin = format!("{own}origin: http://{}\r\n", cache.server.admin_addr());
    assert_eq!(ask_admin(&cache.server, "POST /api/sql", &same_origin, &statement).await.0, 200);
    // The health probe reveals nothing, so it is allowed under any host name.
    assert_eq!(ask_admin(&cache.server, "GET /healthz", &foreign_name, "").await.0, 200);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_shows_what_the_cache_did() {
    let cache = cache().await;
    for _ in 0..2 {
        cache.values(URL, "c0").await.unwrap();
    }
    cache.encoded(3).await;
    cache.values(URL, "c0").await.unwrap();
    cache.settled().await;
    let shown = figures(&cache).await;
    let tiers = &shown["tiers"];
    // A scan reads the three small row groups with one request.
    let saved = json!(3 - shown["stats"]["store_requests"].as_u64().unwrap());
    assert_eq!((&tiers["memory"], &tiers["store"], &tiers["saved_requests"]), (&json!(6), &json!(3), &saved), "{shown}");
    assert!(tiers["saved_bytes"].as_u64().unwrap() > 2 * 3_000 * 8 / 10, "{shown}");
    let hottest = &shown["hottest"]["columns"][0];
    assert_eq!((&hottest["url"], &hottest["column"], &hottest["uses"]), (&json!(URL), &json!("c0"), &json!(9)), "{shown}");
    assert_eq!((&shown["nodes"][0]["slots"], &shown["nodes"][0]["share"]), (&json!(16_384), &json!(1.0)));
    assert!(shown["history"].as_array().unwrap().len() >= 2);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wide_object_hides_no_other() {
    let cache = cache().await;
    let wide = "s3://lake/wide.parquet";
    // The wide object has 40 columns, each with more row groups than the other object has.
    cache.store.put("wide.parquet", file(0, 4, 1, 40)).await;
    cache.values(URL, "c0").await.unwrap();
    cache.client.scan(wide).send().await.unwrap().collect().await.unwrap();
    cache.settled().await;
    let shown = figures(&cache).await;
    let listed = |what: &str| shown["hottest"][what].as_array().unwrap().iter();
    assert!(listed("columns").len() == 25 && listed("columns").all(|column| column["url"] == wide), "{shown}");
    let objects: Vec<_> = listed("objects").map(|object| (&object["url"], &object["uses"])).collect();
    assert_eq!(objects, [(&json!(wide), &json!(4 * 40)), (&json!(URL), &json!(3))], "{shown}");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_are_run_and_cancelled() {
    let cache = cache().await;
    let (status, answer) =
        sql(&cache, &format!("SELECT c0, CASE WHEN c0 > 0 THEN 'a<b>' END AS t FROM '{URL}' ORDER BY c0;")).await;
    assert_eq!(status, 200, "{answer}");
    assert_eq!(answer["columns"], json!([{"name": "c0", "is_number": true}, {"name": "t", "is_number": false}]));
    assert_eq!((&answer["rows"][0], &answer["rows"][1]), (&json!(["0", null]), &json!(["1", "a<b>"])));
    assert!(answer["is_cut"] == true && answer["rows"].as_array().unwrap().len() == 1_000);
    let (status, answer) = sql(&cache, "SELECT nonsense").await;
    assert!(status == 404 && answer["error"].as_str().unwrap().contains("nonsense"), "{answer}");

    let endless =
        format!("SELECT count(*) FROM '{URL}' a, '{URL}' b, '{URL}' c, '{URL}' d WHERE (a.c1 | b.c1 | c.c1 | d.c1) = 7");
    let (ended, ()) = tokio::join!(sql(&cache, &endless), async {
        let active = || cache.server.engine().metrics().active_statements.get() == 1;
        until("the statement runs", active).await;
        let id = figures(&cache).await["statements"][0]["id"].clone();
        let body = json!({ "id": id }).to_string();
        assert_eq!(ask_admin(&cache.server, "POST /api/cancel", OWN, &body).await.0, 200);
    });
    assert!(ended.0 != 200 && ended.1["error"].as_str().unwrap().contains("cancelled"), "{ended:?}");
    assert_eq!(figures(&cache).await["statements"], json!([]));
    cache.stop().await;
}
