-- Everyday questions about page views, by kind of work. `flightcache-bench generate --suite events` makes the tables.
--
-- Each result is deterministic, and all but three are small: a query that makes millions of rows ends in an aggregate of them.
-- A statement ends with a semicolon at the end of a line.

-- Windows

-- 1. Where each visitor was last seen.
select country, count(*) as visitors, sum(duration_ms) as duration_ms
from (select country, duration_ms, row_number() over (partition by visitor order by seen_at desc, id desc) as place from views) as v
where place = 1 group by country order by country;

-- 2. The three longest views of each country.
select country, place, id
from (select country, id, rank() over (partition by country order by duration_ms desc) as place from views) as v
where place <= 3 order by country, place, id;

-- 3. The most frequent landing pages.
select url, count(*) as visits
from (select url from views qualify row_number() over (partition by visit order by seen_at, id) = 1) as v
group by url order by visits desc, url limit 10;

-- 4. Views that follow a longer one in their visit.
select count(*) as views, sum(before_ms - duration_ms) as shorter_ms
from (select duration_ms, lag(duration_ms) over (partition by visit order by seen_at, id) as before_ms from views) as v
where before_ms > duration_ms;

-- 5. Visits, told apart by pauses of half an hour.
with paused as (
    select visitor, seen_at, id,
        case when seen_at <= lag(seen_at) over (partition by visitor order by seen_at, id) + interval '30 minutes' then 0 else 1 end as is_first
    from views
)
select nth_visit, count(*) as views
from (select sum(is_first) over (partition by visitor order by seen_at, id) as nth_visit from paused) as v
group by nth_visit order by nth_visit limit 20;

-- 6. When each country's revenue passed ten thousand.
select country, min(seen_at) as passed_at
from (select country, seen_at, sum(amount) over (partition by country order by seen_at, id) as revenue from views) as v
where revenue > 10000 group by country order by country;

-- 7. Views that took three times the moving average of their page.
select count(*) as views, max(usual_ms) as most_usual_ms
from (
    select duration_ms, avg(duration_ms) over (partition by page order by id rows between 9 preceding and current row) as usual_ms from views
) as v
where duration_ms > 3 * usual_ms;

-- 8. Views that make up more than half of their visitor's time.
select device, count(*) as views
from (select device, duration_ms, sum(duration_ms) over (partition by visitor) as all_ms from views) as v
where 2 * duration_ms > all_ms group by device order by device;

-- 9. Deciles of the score.
select decile, count(*) as views, max(score) as up_to
from (select score, ntile(10) over (order by score) as decile from views) as v group by decile order by decile;

-- 10. The most frequent steps from page to page.
select page, next_page, count(*) as steps
from (select page, lead(page) over (partition by visit order by id) as next_page from views) as v
where next_page is not null group by page, next_page order by steps desc, page, next_page limit 10;

-- 11. The days on which a section differed most from its average, with the days around them.
with daily as (
    select section, country, cast(seen_at as date) as day, sum(duration_ms) as total_ms,
        avg(sum(duration_ms)) over (partition by section, country) as usual_ms,
        rank() over (partition by section, country order by cast(seen_at as date)) as nth
    from views join pages using (page) group by section, country, cast(seen_at as date)
)
select today.section, today.country, today.day, earlier.total_ms as earlier_ms, today.total_ms, later.total_ms as later_ms
from daily as today
join daily as earlier on earlier.section = today.section and earlier.country = today.country and earlier.nth = today.nth - 1
join daily as later on later.section = today.section and later.country = today.country and later.nth = today.nth + 1
where today.total_ms > 1.1 * today.usual_ms order by today.total_ms desc, 1, 2, 3 limit 20;

-- Sorts

-- 12. Pagination with a large offset, ordered by URL.
select url, id from views order by url, id limit 20 offset 1000000;

-- 13. Pagination with a large offset, ordered by duration.
select id, duration_ms, country from views order by duration_ms desc, id limit 50 offset 500000;

-- 14. The ten best views, with all columns.
select * from views order by score desc, id limit 10;

-- 15. The best hundred thousand views.
select id, visitor, score from views order by score desc, id limit 100000;

-- 16. One day, in the order of its visitors.
select visitor, seen_at, id, page from views
where seen_at >= timestamp '2026-03-10 00:00:00' and seen_at < timestamp '2026-03-11 00:00:00' order by visitor, seen_at, id;

-- 17. The latest views.
select id, seen_at, url from views order by seen_at desc, id desc limit 100;

-- 18. The median score of each country.
select country, median(score) as score from views group by country order by country;

-- Many groups

-- 19. The most viewed URLs.
select url, count(*) as views, sum(duration_ms) as duration_ms from views group by url order by views desc, url limit 10;

-- 20. Visitors.
select count(distinct visitor) as visitors from views;

-- 21. Visitors by country.
select country, count(distinct visitor) as visitors from views group by country order by country;

-- 22. The visitors who stayed longest.
select visitor, count(*) as views, sum(duration_ms) as duration_ms, max(seen_at) as last_seen_at
from views group by visitor order by duration_ms desc, visitor limit 10;

-- 23. Visits by their number of views.
select views, count(*) as visits from (select count(*) as views from views group by visit) as v group by views order by views;

-- 24. Visitors by their number of active days.
select days, count(*) as visitors
from (select visitor, count(*) as days from (select distinct visitor, cast(seen_at as date) as day from views) as d group by visitor) as v
group by days order by days;

-- 25. Views by the first folder of the URL.
select regexp_extract(url, '^https://[^/]+/([a-z]+)/', 1) as folder, count(*) as views from views group by folder order by folder;

-- 26. Views by the referrer's host.
select regexp_replace(referrer, '^https?://(?:www\.)?([^/]+)/.*$', '\1') as host, count(*) as views
from views where referrer is not null group by host order by views desc, host limit 10;

-- 27. Views by a field of the JSON.
select json_extract_string(properties, '$.campaign') as campaign, count(*) as views
from views group by campaign order by views desc, campaign limit 10;

-- 28. URLs by device.
select device, count(distinct url) as urls from views group by device order by device;

-- 29. Views, visits and visitors of each day.
select cast(seen_at as date) as day, count(*) as views, count(distinct visit) as visits, count(distinct visitor) as visitors
from views group by day order by day;

-- 30. The URLs that one visitor opened most often.
select visitor, url, count(*) as views from views group by visitor, url order by views desc, visitor, url limit 10;

-- 31. Totals and subtotals.
select country, device, count(*) as views, sum(amount) as revenue
from views group by rollup (country, device) order by country nulls first, device nulls first;

-- Joins

-- 32. Views within a day of their visitor's first.
select count(*) as views, sum(duration_ms) as duration_ms
from views join (select visitor, min(seen_at) as first_at from views group by visitor) as firsts using (visitor)
where seen_at < first_at + interval '1 day';

-- 33. What frequent visitors use.
select device, count(*) as views from views
where visitor in (select visitor from views group by visitor having count(*) >= 10) group by device order by device;

-- 34. Visitors who never bought.
select plan, count(*) as visitors from visitors
where not exists (select 1 from views where views.visitor = visitors.visitor and amount is not null) group by plan order by plan;

-- 35. Time by section and plan, with a column for each device.
select section, plan,
    sum(case when device = 'phone' then duration_ms else 0 end) as phone_ms,
    sum(case when device = 'tablet' then duration_ms else 0 end) as tablet_ms,
    sum(case when device = 'desktop' then duration_ms else 0 end) as desktop_ms,
    sum(case when plan = 'free' and duration_ms < 1000 then 1 else 0 end) as free_bounces
from views join pages using (page) join visitors using (visitor) group by section, plan order by section, plan;

-- 36. Time by section, with a column for each kind of day.
select section,
    sum(case when weekday = 'Monday' then duration_ms end) as monday_ms,
    sum(case when weekday = 'Wednesday' then duration_ms end) as wednesday_ms,
    sum(case when weekday = 'Friday' then duration_ms end) as friday_ms,
    sum(case when weekday = 'Saturday' then duration_ms end) as saturday_ms,
    sum(case when weekday = 'Sunday' then duration_ms end) as sunday_ms
from views join pages using (page) join days on days.day = cast(seen_at as date) group by section order by section;

-- 37. Active visitors by the year in which they signed up.
select extract(year from signed_up) as cohort, count(distinct visitor) as visitors
from views join visitors using (visitor) where seen_at >= timestamp '2026-03-20 00:00:00' group by cohort order by cohort;

-- 38. Purchases after a view from a referrer, in the same visit.
select count(*) as pairs, sum(bought.amount) as revenue
from views as referred join views as bought on bought.visit = referred.visit and bought.seen_at > referred.seen_at
where referred.referrer is not null and bought.amount is not null;

-- 39. Visitors of the first week who did not come in the last.
select count(*) as visitors from (
    select visitor from views where seen_at < timestamp '2026-03-08 00:00:00'
    except select visitor from views where seen_at >= timestamp '2026-03-24 00:00:00'
) as v;

-- Short statements

-- 40. One view.
select * from views where id = 123456;

-- 41. One hour by device.
select device, count(*) as views from views
where seen_at >= timestamp '2026-03-15 12:00:00' and seen_at < timestamp '2026-03-15 13:00:00' group by device order by device;

-- 42. The pages of one author.
select section, count(*) as pages from pages where author = 'author 7' group by section order by section;

-- 43. The first rows of a search.
select id, url from views where id < 100000 and url like '%/sport/%' order by id limit 2000;
