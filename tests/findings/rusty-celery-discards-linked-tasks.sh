#!/bin/sh
# rusty-celery (the crate celery) 0.5.5: a worker expects strings where protocol 2 has signatures, so it discards a task that
# Celery 5.7.0 has sent with a link or as the first step of a chain. The task never runs, and its message is gone.
# Seen: ran: plain; keys with messages: 0
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
cargo init --quiet --vcs none --name finding
cargo add --quiet celery@=0.5.5 serde tokio --features=serde/derive,tokio/macros,tokio/rt-multi-thread
cat >src/main.rs <<'PROGRAM'
use celery::prelude::*;

#[celery::task(name = "say")]
fn say(word: String) -> TaskResult<()> {
    println!("{word}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let app = celery::CeleryBuilder::new("finding", "redis://127.0.0.1:18676").build().await?;
    app.register_task::<say>().await?;
    Ok(std::sync::Arc::new(app).consume().await?)
}
PROGRAM
cargo build --quiet --config=profile.dev.debug=false
redis-server --bind 127.0.0.1 --port 18676 --save '' >/dev/null & server=$!
python3 -m venv venv
venv/bin/python -m pip install -q 'celery[redis]==5.7.0'
venv/bin/python - <<'PROGRAM'
from celery import Celery

app = Celery(broker="redis://127.0.0.1:18676")
after = app.signature("say", ["after"], immutable=True)
app.signature("say", ["linked"]).apply_async(link=after)
(app.signature("say", ["chained"]) | after).delay()
app.signature("say", ["plain"]).delay()
PROGRAM
ran=$(timeout 10 "${CARGO_TARGET_DIR:-target}/debug/finding" || true)
seen="ran: $ran; keys with messages: $(redis-cli -p 18676 exists celery _celery.celery_process_map)"
echo "$seen"
[ "$seen" = "ran: plain; keys with messages: 0" ]
