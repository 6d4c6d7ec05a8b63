-- Flightcache's own queries over `hits`, a table with one row for each page view. They are not ClickBench's queries, and their times
-- cannot be compared with its results.
--
-- Each response is deterministic: figures are integers, and ORDER BY breaks every tie. No query names a value of one data set.
-- "EventTime" is in seconds and "EventDate" in days since 1970. The numbers 1 to 43 stay valid for --queries.
-- A statement ends with a semicolon at the end of a line.

-- 1. Daily traffic, and the part of it that comes from phones.
select "EventDate" as day, count(*) as views, count(*) filter (where "IsMobile" = 1) as mobile_views
from hits group by day order by day;

-- 2. The hours of the week in which maintenance disturbs least.
select "EventTime" / 3600 % 168 as hour_of_week, count(*) as views
from hits group by hour_of_week order by views, hour_of_week limit 12;

-- 3. Data quality: how often fields are left empty.
select sum(case when "Title" = '' then 1 else 0 end) as untitled, sum(case when "Referer" = '' then 1 else 0 end) as direct,
    sum(case when "BrowserLanguage" = '' then 1 else 0 end) as no_language, sum(case when "Age" = 0 then 1 else 0 end) as no_age
from hits;

-- 4. Duplicate deliveries of one event.
select copies, count(*) as events
from (select count(*) as copies from hits group by "WatchID") group by copies order by copies;

-- 5. Views by HTTP error, and when each error was first and last seen.
select "HTTPError" as error, count(*) as views, min("EventTime") as first_seen, max("EventTime") as last_seen
from hits group by error order by error;

-- 6. A histogram of fetch times in steps of 250 ms.
select "FetchTiming" / 250 * 250 as from_ms, count(*) as views
from hits where "FetchTiming" between 1 and 9999 group by from_ms order by from_ms;

-- 7. Where loading time goes, by kind of device.
select "IsMobile" as mobile, sum("DNSTiming") as dns_ms, sum("ConnectTiming") as connect_ms,
    sum("ResponseStartTiming") as waiting_ms, sum("ResponseEndTiming") as transfer_ms
from hits group by mobile order by mobile;

-- 8. The networks with the slowest connection setup.
select "IPNetworkID" as network, sum("DNSTiming" + cast("ConnectTiming" as bigint)) / count(*) as mean_setup_ms
from hits group by network having count(*) >= 5 order by mean_setup_ms desc, network limit 15;

-- 9. The three slowest views of each day.
select day, place, page, fetch_ms
from (
    select "EventDate" as day, "URL" as page, "FetchTiming" as fetch_ms,
        row_number() over (partition by "EventDate" order by "FetchTiming" desc, "URL") as place
    from hits where "FetchTiming" > 0)
where place <= 3 order by day, place;

-- 10. Views that waited much longer for the server than is usual on their site.
select h."CounterID" as site, count(*) as slow_views
from hits h join (select "CounterID", sum("ResponseStartTiming") / count(*) as usual_ms from hits group by "CounterID") s
    on h."CounterID" = s."CounterID"
where h."ResponseStartTiming" > 4 * s.usual_ms group by site order by site;

-- 11. Loyalty: on how many days visitors come.
select active_days, count(*) as visitors
from (select count(distinct "EventDate") as active_days from hits group by "UserID") group by active_days order by active_days;

-- 12. New visitors of each day.
select first_day, count(*) as newcomers
from (select min("EventDate") as first_day from hits group by "UserID") group by first_day order by first_day;

-- 13. Weekly cohorts and their retention.
with weeks as (select distinct "UserID" as visitor, cast("EventDate" as int) / 7 as week from hits)
select cohort, week - cohort as weeks_later, count(*) as visitors
from (select week, min(week) over (partition by visitor) as cohort from weeks)
group by cohort, weeks_later order by cohort, weeks_later;

-- 14. Sessions of each day: a pause of half an hour starts a new one.
select moment / 86400 as day, count(*) as sessions
from (select "EventTime" as moment, lag("EventTime") over (partition by "UserID" order by "EventTime") as previous from hits)
where previous is null or moment - previous > 1800 group by day order by day;

-- 15. Landing pages: where visitors begin.
select page, count(*) as landings
from (select "URL" as page, row_number() over (partition by "UserID" order by "EventTime", "URL") as step from hits)
where step = 1 group by page order by landings desc, page limit 20;

-- 16. The most frequent steps from one page to another.
select page, next_page, count(*) as steps
from (select "URLHash" as page, lead("URLHash") over (partition by "UserID" order by "EventTime", "URLHash") as next_page from hits)
where next_page <> page group by page, next_page order by steps desc, page, next_page limit 20;

-- 17. A funnel: visitors, those who searched, and those who also followed a link.
select count(*) as visitors, sum(searched) as searchers, sum(searched * followed) as followers
from (
    select max(case when "SearchEngineID" > 0 then 1 else 0 end) as searched, max(case when "IsLink" > 0 then 1 else 0 end) as followed
    from hits group by "UserID");

-- 18. Visitors who use both a phone and a desktop.
select count(*) as visitors
from (select "UserID" from hits where "IsMobile" = 1 intersect select "UserID" from hits where "IsMobile" = 0);

-- 19. Churn: visitors who stayed away on the last day, by their last day.
select last_day, count(*) as visitors
from (select max("EventDate") as last_day from hits group by "UserID")
where last_day < (select max("EventDate") from hits) group by last_day order by last_day;

-- 20. The audience that two sites share.
with audience as (select distinct "CounterID" as site, "UserID" as visitor from hits)
select a.site as one_site, b.site as other_site, count(*) as visitors
from audience a join audience b on a.visitor = b.visitor and a.site < b.site
group by one_site, other_site order by visitors desc, one_site, other_site limit 20;

-- 21. The running total of views, and the sum of the last seven days with traffic.
select day, sum(views) over (order by day) as so_far, sum(views) over (order by day rows 6 preceding) as last_seven
from (select "EventDate" as day, count(*) as views from hits group by day) order by day;

-- 22. The largest changes from one hour with traffic to the next.
select hour, views - lag(views, 1, 0) over (order by hour) as growth
from (select "EventTime" / 3600 as hour, count(*) as views from hits group by hour) order by growth desc, hour limit 8;

-- 23. Bounces of each acquisition channel, per thousand views.
select "TraficSourceID" as channel, 1000 * count(*) filter (where "IsNotBounce" = 0) / count(*) as bounces_per_mille
from hits group by channel order by channel;

-- 24. Campaign report, with subtotals.
select "UTMSource" as source, "UTMMedium" as medium, count(*) as views
from hits where "UTMSource" <> '' group by rollup ("UTMSource", "UTMMedium") order by source, medium;

-- 25. Campaigns and the time for which they brought traffic.
select "UTMCampaign" as campaign, max("EventTime") - min("EventTime") as lifetime_s, count(distinct "URLHash") as pages
from hits where "UTMCampaign" <> '' group by campaign order by lifetime_s desc, campaign limit 30;

-- 26. What visitors who once came by an advertisement read, by category.
select "URLCategoryID" as category, count(*) as views
from hits where "UserID" in (select "UserID" from hits where "HasGCLID" > 0 or "AdvEngineID" > 0)
group by category order by category;

-- 27. How many words people search with.
select length("SearchPhrase") - length(replace("SearchPhrase", ' ', '')) + 1 as words, count(*) as searches
from hits where length("SearchPhrase") > 0 group by words order by words;

-- 28. Navigation within a host, against arrivals from other hosts.
select split_part("URL", '/', 3) = split_part("Referer", '/', 3) as is_internal, count(*) as views
from hits where "Referer" like 'http%' group by is_internal order by is_internal;

-- 29. Sections, by the first segment of the path.
select split_part(split_part("URL", '?', 1), '/', 4) as section, count(*) as views, count(distinct "Title") as titles
from hits where starts_with("URL", 'http') group by section order by titles desc, section limit 30;

-- 30. Adoption of HTTPS on each site.
select "CounterID" as site, count(*) filter (where "URL" like 'https:%') as encrypted, count(*) filter (where "URL" like 'http:%') as plain
from hits group by site order by site;

-- 31. Privacy audit: the latest addresses that carry a session or a token.
select "EventTime" as moment, "CounterID" as site, "URL" as page
from hits where "URL" ~* '[?&](sid|session|token|key)=' order by moment desc, site, page limit 50;

-- 32. Titles that many different pages share.
select lower("Title") as title, count(distinct "URLHash") as pages
from hits group by title having count(distinct "URLHash") > 1 order by pages desc, title limit 20;

-- 33. Pages that no search engine leads to.
select count(*) as pages
from (select "URL" from hits except select "URL" from hits where "SearchEngineID" > 0);

-- 34. The long tail: the views of each tenth of the pages.
select tenth, sum(views) as views_of_tenth
from (select views, ntile(10) over (order by views desc) as tenth from (select count(*) as views from hits group by "URL"))
group by tenth order by tenth;

-- 35. Which layouts the site needs.
select case when "WindowClientWidth" < 600 then 'narrow' when "WindowClientWidth" < 1200 then 'medium' else 'wide' end as layout,
    "WindowClientHeight" > "WindowClientWidth" as is_portrait, count(*) as views
from hits group by layout, is_portrait order by layout, is_portrait;

-- 36. The leading browser of each operating system.
select os, browser, views
from (
    select "OS" as os, "UserAgent" as browser, count(*) as views, rank() over (partition by "OS" order by count(*) desc) as place
    from hits group by "OS", "UserAgent")
where place = 1 order by os, browser;

-- 37. Views from browsers that lack a feature.
select 'cookies' as feature, count(*) as views from hits where "CookieEnable" = 0
union all select 'scripts', count(*) from hits where "JavascriptEnable" = 0
union all select 'true colour', count(*) from hits where "ResolutionDepth" < 24
order by feature;

-- 38. Which translations are worth making, and from how many regions they are asked for.
select upper("BrowserLanguage") as language, count(distinct "RegionID") as regions, count(*) as views
from hits group by language order by views desc, language limit 15;

-- 39. The audience by age and sex, with margins.
select "Age" / 10 * 10 as decade, "Sex" as sex, count(*) as views
from hits where "Age" > 0 group by cube ("Age" / 10 * 10, "Sex") order by decade, sex;

-- 40. Suspected robots: addresses with the most views in ten seconds.
select address, max(views) as burst
from (select "RemoteIP" as address, count(*) as views from hits group by address, "EventTime" / 10)
group by address order by burst desc, address limit 25;

-- 41. Clocks of clients that are off by more than a day.
select "ClientTimeZone" as zone, count(*) as views
from hits where "ClientEventTime" not between "EventTime" - 86400 and "EventTime" + 86400 group by zone order by zone;

-- 42. A support case: everything about the slowest fetches.
select * from hits where "FetchTiming" = (select max("FetchTiming") from hits) order by "WatchID", "EventTime";

-- 43. A sample of one visitor in 97, for export.
select "UserID" as visitor, "EventTime" as moment, "URL" as page, "Referer" as came_from
from hits where "UserID" % 97 = 3 order by visitor, moment, page, came_from limit 2000;
