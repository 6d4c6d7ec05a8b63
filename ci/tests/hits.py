"""A table of web analytics with column names and types of the public `hits` data set, made up: many rows for few values, as in life."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as parquet

INT16 = (
    "JavaEnable GoodEvent CounterClass OS UserAgent IsRefresh RefererCategoryID URLCategoryID ResolutionWidth ResolutionHeight ResolutionDepth "
    "FlashMajor FlashMinor NetMajor NetMinor UserAgentMajor CookieEnable JavascriptEnable IsMobile MobilePhone TraficSourceID SearchEngineID "
    "AdvEngineID IsArtifical WindowClientWidth WindowClientHeight ClientTimeZone SilverlightVersion1 IsLink IsDownload IsNotBounce IsOldCounter "
    "IsEvent IsParameter DontCountHits WithHash Age Sex Income Interests Robotness HistoryLength HTTPError SocialSourceNetworkID ParamCurrencyID HasGCLID"
).split()
INT32 = "ClientIP RegionID RefererRegionID URLRegionID IPNetworkID CodeVersion HID RemoteIP WindowName OpenerName SendTiming CLID".split()
INT64 = "WatchID FUniqID ParamPrice".split()
STRINGS = "FlashMinor2 UserAgentMinor MobilePhoneModel Params PageCharset OriginalURL HitColor BrowserLanguage BrowserCountry SocialAction UTMSource UTMMedium UTMCampaign FromTag".split()
FLAGS = {"IsRefresh": 0.1, "IsMobile": 0.3, "IsLink": 0.1, "IsNotBounce": 0.6, "HasGCLID": 0.01, "CookieEnable": 0.95, "JavascriptEnable": 0.98}
TIMINGS = "DNSTiming ConnectTiming ResponseStartTiming ResponseEndTiming FetchTiming".split()


def write(path, rows=30_000, seed=7):
    """Writes such a table, in row groups of a quarter of the rows."""
    random = np.random.default_rng(seed)
    skewed = lambda most: np.minimum(random.zipf(1.4, rows), most) - 1
    columns = {}
    for name in INT16:
        columns[name] = pa.array(skewed(40).astype(np.int16))
    for name in INT32:
        columns[name] = pa.array(skewed(5_000).astype(np.int32))
    for name in INT64:
        columns[name] = pa.array(random.integers(-(2**62), 2**62, rows))
    for name in STRINGS:
        columns[name] = pa.array([f"{name}-{value}" if value else "" for value in skewed(60)])
    for name, share in FLAGS.items():
        columns[name] = pa.array((random.random(rows) < share).astype(np.int16))
    for name in TIMINGS:
        columns[name] = pa.array(random.lognormal(4, 1.3, rows).astype(np.int32))
    for name in ("WindowClientWidth", "WindowClientHeight"):
        columns[name] = pa.array(random.integers(300, 2_000, rows).astype(np.int16))
    columns["IsDownload"] = pa.array(np.zeros(rows, np.int16))
    columns["TraficSourceID"] = pa.array(random.integers(-1, 9, rows).astype(np.int16))
    columns["CounterID"] = pa.array(random.choice([101, 205, 309], rows, p=[0.6, 0.3, 0.1]).astype(np.int32))
    times = random.integers(1_700_000_000, 1_703_400_000, rows)
    columns["EventTime"] = pa.array(times)
    columns["EventDate"] = pa.array((times // 86_400).astype(np.uint16))
    columns["ClientEventTime"] = pa.array(times + random.normal(0, 40_000, rows).astype(np.int64))
    columns["UserID"] = pa.array(skewed(2_000) * 7_919 - 5_000)
    hosts = ["http://shop.example", "https://www.shop.example", "http://example.com", "https://news.example", "http://lib.example.org"]
    address = lambda page: f"{hosts[page % 5]}/part{page % 7}/{page}?{'q' if page % 11 else 'sid'}={page % 13}" if page else ""
    for name in ("URL", "Referer"):
        pages = skewed(3_000)
        columns[name] = pa.array([address(page) for page in pages])
        columns[f"{name}Hash"] = pa.array(random.integers(-(2**62), 2**62, 3_000)[pages])
    columns["Title"] = pa.array([f"{['Offers', 'Новости', 'Weather'][value % 3]} {value}" if value else "" for value in skewed(500)])
    columns["SearchPhrase"] = pa.array([f"phrase {value}{' карта' * (value % 3)}" if value > 1 else "" for value in skewed(900)])
    parquet.write_table(pa.table(columns), path, row_group_size=rows // 4)
