#!/bin/sh
# PostgreSQL 18.6: a query with `a IS NOT NULL` cannot use an index with the same condition if the column is NOT NULL.
# PostgreSQL 14.23 uses it. A comparison that implies the condition, such as `a >= 0`, still works.
# Seen: a IS NOT NULL: Seq Scan; a >= 0: Index Only Scan
set -eu
folder=$(mktemp -d)
chmod 777 "$folder"
micromamba create -qy -p "$folder/pg" -c conda-forge postgresql=18.6 >/dev/null
as=
[ "$(id -u)" != 0 ] || as='setpriv --reuid=65534 --regid=65534 --clear-groups'
cd "$folder"
$as pg/bin/initdb -D data -U test -A trust --no-sync >/dev/null
$as pg/bin/pg_ctl -D data -o "-h 127.0.0.1 -p 28512 -k ''" -l data/log -w start >/dev/null
trap '$as pg/bin/pg_ctl -D data -m immediate stop >/dev/null; rm -rf "$folder"' EXIT
run() { pg/bin/psql -XAtq postgresql://test@127.0.0.1:28512/postgres -c "$1"; }
scan() { run "EXPLAIN SELECT a FROM t WHERE $1 ORDER BY a LIMIT 1" | grep -oE '(Seq|Index Only) Scan'; }
run 'CREATE TABLE t (a integer NOT NULL); INSERT INTO t SELECT generate_series(1, 10000)'
run 'CREATE INDEX ON t (a) WHERE a IS NOT NULL; ANALYZE t'
seen="a IS NOT NULL: $(scan 'a IS NOT NULL'); a >= 0: $(scan 'a >= 0')"
echo "$seen"
[ "$seen" = 'a IS NOT NULL: Seq Scan; a >= 0: Index Only Scan' ]
