#!/bin/sh
# gopher-celery 1.0.0: a worker runs a task at once that Celery 5.7.0 has sent with countdown=3600, and logs no warning.
# Seen: ran within 10 s
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'PROGRAM'
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/go-kit/log"
	"github.com/go-kit/log/level"
	redigo "github.com/gomodule/redigo/redis"
	celery "github.com/marselester/gopher-celery"
	"github.com/marselester/gopher-celery/redis"
)

func main() {
	pool := &redigo.Pool{Dial: func() (redigo.Conn, error) { return redigo.Dial("tcp", "127.0.0.1:18675") }}
	warnings := level.NewFilter(log.NewLogfmtLogger(os.Stdout), level.AllowWarn())
	app := celery.NewApp(celery.WithBroker(redis.NewBroker(redis.WithPool(pool))), celery.WithLogger(warnings))
	app.Register("remind", "celery", func(context.Context, *celery.TaskParam) error {
		fmt.Println("ran")
		os.Exit(0)
		return nil
	})
	app.Run(context.Background())
}
PROGRAM
go mod init finding 2>/dev/null
go get github.com/marselester/gopher-celery@v1.0.0 2>/dev/null
go build -mod=mod
redis-server --bind 127.0.0.1 --port 18675 --save '' >/dev/null & server=$!
python3 -m venv venv
venv/bin/python -m pip install -q 'celery[redis]==5.7.0'
venv/bin/python -c 'import celery; celery.Celery(broker="redis://127.0.0.1:18675").send_task("remind", countdown=3600)'
seen=$(timeout 10 ./finding || true)
echo "$seen within 10 s"
[ "$seen" = ran ]
