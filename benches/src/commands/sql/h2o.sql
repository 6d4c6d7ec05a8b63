-- The ten group-by tasks and the five join tasks of H2O.ai's db-benchmark, in our own words and on our own data.
-- `flightcache-bench generate --suite h2o` makes the tables. Each task ends in sums of its result, so that the transfer is not measured.
--
-- `few_*` have 100 values, and `many_*` one for each 100 rows. A statement ends with a semicolon at the end of a line.

-- 1. A sum grouped by a low-cardinality string.
select count(*) as n, sum(a) as a from (select few_text, sum(stars) as a from measures group by few_text) as t;

-- 2. A sum grouped by two low-cardinality strings.
select count(*) as n, sum(a) as a from (select few_text, other_text, sum(stars) as a from measures group by few_text, other_text) as t;

-- 3. A sum and a mean grouped by a high-cardinality string.
select count(*) as n, sum(a) as a, sum(b) as b from (select many_text, sum(stars) as a, avg(weight) as b from measures group by many_text) as t;

-- 4. Three means grouped by a low-cardinality number.
select count(*) as n, sum(a) as a, sum(b) as b, sum(c) as c
from (select few_number, avg(stars) as a, avg(points) as b, avg(weight) as c from measures group by few_number) as t;

-- 5. Three sums grouped by a high-cardinality number.
select count(*) as n, sum(a) as a, sum(b) as b, sum(c) as c
from (select many_number, sum(stars) as a, sum(points) as b, sum(weight) as c from measures group by many_number) as t;

-- 6. A median and a standard deviation by two numbers.
select count(*) as n, sum(a) as a, sum(b) as b
from (select few_number, other_number, median(weight) as a, stddev(weight) as b from measures group by few_number, other_number) as t;

-- 7. A range grouped by a high-cardinality string.
select count(*) as n, sum(a) as a from (select many_text, max(stars) - min(points) as a from measures group by many_text) as t;

-- 8. The two greatest values of each of many groups.
select count(*) as n, sum(weight) as a
from (select weight, row_number() over (partition by many_number order by weight desc) as place from measures) as t where place <= 2;

-- 9. The square of a correlation by a text and a number. That of a constant is NULL or NaN, depending on the engine, and is left out.
select count(*) as n, sum(a) filter (where a < 2) as a
from (select other_text, few_number, power(corr(stars, points), 2) as a from measures group by other_text, few_number) as t;

-- 10. A sum and a count by all six keys: nearly each row is a group.
select count(*) as n, sum(a) as a, max(b) as b from (
    select sum(weight) as a, count(*) as b from measures group by few_text, other_text, many_text, few_number, other_number, many_number
) as t;

-- 11. An inner join with a small table.
select count(*) as n, sum(facts.weight) as a, sum(small.weight) as b, max(small.label) as c from facts join small on small_key = small.key;

-- 12. An inner join with a medium table.
select count(*) as n, sum(facts.weight) as a, sum(medium.weight) as b, max(medium.label) as c from facts join medium on medium_key = medium.key;

-- 13. An outer join with the medium table.
select count(*) as n, sum(facts.weight) as a, sum(medium.weight) as b, max(medium.label) as c
from facts left join medium on medium_key = medium.key;

-- 14. An inner join with the medium table, on a string key.
select count(*) as n, sum(facts.weight) as a, sum(medium.weight) as b from facts join medium on medium_label = medium.label;

-- 15. An inner join with a table of the same size.
select count(*) as n, sum(facts.weight) as a, sum(large.weight) as b, max(large.label) as c from facts join large on large_key = large.key;
