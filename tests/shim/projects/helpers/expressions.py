"""By module below `celery`: expressions, one a line, that have the same value with Celery 5.7 and with the shim."""

EXPRESSIONS = {
    "utils.collections": r"""
        (m := force_mapping(NS(a=1)), m["a"], m.get("b", 2), "a" in m, "b" in m, m.a, m.setdefault("c", 3) and None, m.obj.c)[1:]
        (m := DictAttribute(NS(a=1)), operator.setitem(m, "b", 2), setattr(m, "c", 3), m.obj, dict(m.items())["b"], "c" in m.keys())[3:]
        DictAttribute(NS())["a"]
        force_mapping({"a": 1}), force_mapping(json)["loads"] is json.loads
        lpmerge({"a": 1, "b": 2}, {"a": None, "b": 3, "c": None, "d": 0})
        (d := subclass(dict, AttributeDictMixin)(a=1), setattr(d, "b", 2), d.a, hasattr(d, "c"), d)[2:]
        AttributeDict(a=1).a, list(OrderedDict(b=1, a=2))
        (c := ChainMap({"a": 1}, {"a": 2, "b": 3}), c.add_defaults({"b": 4, "c": 5}), c.update(d=6), sorted(c.items()), c.changes, c.defaults)[3:]
        (s := LimitedSet(maxlen=2), [s.add(x) for x in "abac"], list(s), len(s), "b" in s, s.pop(), s.discard("c"), s.pop(7), bool(s))[2:]
        (s := LimitedSet(9, expires=10, minlen=1), s.add("a", 1e12), s.add("b", 1e12 + 5), s.purge(1e12 + 11), list(s), s.purge(2e12), s.as_dict())[4:]
        (s := LimitedSet(data=["a"]), s.update({"b": 1e12}), s.update(LimitedSet(data="c")), sorted(s), pickle.loads(pickle.dumps(s)) == s, s.clear(), len(s))[3:]
        (s := LimitedSet(), s.add("late", 9), s.add("early", 1), list(s), s.pop())[3:]
        LimitedSet(maxlen=1, minlen=2)
    """,
    "utils.functional": r"""
        arity_greater(lambda a, b: 0, 1), arity_greater(lambda a, b: 0, 2), bool(arity_greater(lambda *a: 0, 5)), arity_greater(lambda a, *, b: 0, 1)
        [bool(fun_takes_argument("x", f)) for f in (lambda x: 0, lambda y: 0, lambda **k: 0, lambda *a: 0, lambda *, x: 0)]
        [bool(fun_takes_argument("x", f, position=2)) for f in (lambda a, b: 0, lambda x: 0, lambda *a: 0)]
        [is_numeric_value(x) for x in (1, 1.5, True, "1", None)]
        mattrgetter("a", "b")(NS(a=1)), pass1(1, 2, c=3), within(DummyContext(), lambda _: 1)
        (m := mlazy(next, iter([1, 2])), m.evaluated, m(), m(), m.evaluate(), m.evaluated)[1:]
        seq_concat_item((1,), 2), seq_concat_item([1], 2), seq_concat_seq((1, 2), [3]), seq_concat_seq((1,), [2, 3]), seq_concat_seq([1], (2,))
        list(evaluate_promises([1, __import__("vine").promise(lambda: 2)]))
        list(chunks(it=iter(range(3)), n=2)), first(None, it=[None, 0]), maybe(typ=int, val="1"), padlist(container=[1], size=2)
        list(lookahead(it=[1, 2])), list(uniq(it=[1, 1, 2])), list(regen(it=iter([1]))), fun_accepts_kwargs(fun=lambda **k: 0)
        firstmethod("ask")([NS(), NS(ask=lambda x: None), NS(ask=lambda x: x + 1)], 1), firstmethod("ask")([])
    """,
    "utils.text": r"""
        dedent_initial("    a\n    b"), dedent_initial("  a"), dedent_initial("  a", 2), dedent("    a\n      b\n  c")
        ensure_sep("-", "a"), ensure_sep("-", "a-b", 3), ensure_newlines("a\n"), ensure_newlines("a\n\n\n")
        fill_paragraphs("aa bb cc\ndd ee", 5), match_case("a", "B"), match_case("A", "b"), match_case("A", "Bc")
        pretty({"a": 1}), pretty((1, 2)), pretty([1]), pretty("a"), pretty({}), pretty({"a" * 50: 1, "b" * 50: 2})
        remove_repeating("foo", "foo and foo, foo"), remove_repeating("x", "abc")
        remove_repeating_from_task("tasks.add", "tasks.add(2, 2), tasks.mul(3), other.div(4)")
        simple_format("%a %b %%", {"a": "1", "b": lambda: "2", "%": "%"}), simple_format("", {}), simple_format(None, {})
        simple_format("%x", {})
        (f := WhateverIO(b"a"), f.read(), f.write(b"b"), f.write("c"), f.getvalue())[-1]
        truncate(s="aa bb cc", maxlen=6), abbr(S="abcdefgh", max=6), abbrtask(S="aaaa.bbbb.cc", max=9), indent(t="a\nb", indent=1)
        join(l=["a", "", "b"]), pluralize(n=2, text="a"), str_to_list(s="a,b"), abbr(None, 3), abbrtask(None, 3), truncate("abc", 3)
    """,
    "utils.time": r"""
        DAYNAMES, WEEKDAYS, MONTHNAMES, YEARMONTHS, ZERO, yearmonth("May"), weekday("Monday"), RATE_MODIFIER_MAP["m"](120)
        yearmonth("nothing")
        [str(delta_resolution(AWARE, TD(**{unit: 1}))) for unit in ("days", "hours", "minutes", "seconds")]
        str(add_seconds_to_datetime(AWARE, 86400)), str(add_seconds_to_datetime(NAIVE, 86400))
        subtract_datetimes(AWARE + TD(days=1), AWARE), subtract_datetimes(NAIVE, AWARE)
        [str(NAIVE + step) for step in (ffwd(hour=1, minute=0), ffwd(weeks=1, weekday=0), ffwd(month=2), ffwd(year=2025, day=1, microsecond=0))]
        (f := ffwd(weeks=2, hour=3), f.weeks, f.days, f.hour, f.minute, f.weekday)[1:]
        NAIVE.replace(tzinfo=LocalTimezone()).utcoffset() == NAIVE.astimezone().utcoffset()
        is_naive(dt=NAIVE), str(localize(dt=NAIVE.replace(tzinfo=ZoneInfo("UTC")), tz=BERLIN)), str(localize(NAIVE, BERLIN)), str(make_aware(dt=NAIVE, tz=BERLIN)), str(to_utc(dt=NAIVE)), rate(r="6/m")
        str(maybe_make_aware(dt=NAIVE)), str(maybe_make_aware(NAIVE, BERLIN, False)), str(maybe_make_aware(NAIVE, naive_as_utc=False)), str(maybe_make_aware(NAIVE, tz=BERLIN)), str(maybe_iso8601(dt="2024-01-02T03:04:05+00:00"))
        timezone.tz_or_local("Europe/Berlin"), timezone.tz_or_local().utcoffset(dt.datetime.now()), timezone.to_local(NAIVE, BERLIN), timezone.to_system(AWARE) == AWARE
        [in_zone(zone, utcoffset) for zone in ("UTC0", "EST5", "IST-5:30", "NST3:30", "NPT-5:45")]
        in_zone("IST-5:30", lambda: adjust_timestamp(0, 0))
        maybe_timedelta(1.5), maybe_timedelta(None), [get_exponential_backoff_interval(2, retries, 10) for retries in range(4)]
        remaining(AWARE, TD(hours=1), AWARE), remaining(AWARE, TD(hours=1), AWARE, relative=True), remaining(AWARE, TD(days=1), AWARE + TD(days=1))
    """,
    "utils.objects": r"""
        within(FallbackContext("given", None)), within(FallbackContext(None, contextlib.nullcontext, "made"))
        (d := subclass(dict, a=getitem_property("a"), c=getitem_property("b.c"))(a=1, b={}), d.c, setattr(d, "c", 2), d.a, d)[1:]
        mro_lookup(Stubborn, "__init__").__name__, mro_lookup(Stubborn, "nothing"), mro_lookup(subclass(dict), "get", stop={dict})
        mro_lookup(subclass(Stubborn), "__init__", stop={Stubborn}, monkey_patched=["other"]).__name__
        mro_lookup(subclass(Stubborn), "__init__", stop={Stubborn}, monkey_patched=["__main__"])
    """,
    "utils.imports": r"""
        module_file(NS(__file__="a.pyc")), module_file(NS(__file__="a.py")), find_module("json.decoder").__name__
        find_module("json.decoder.nothing")
        find_module("json.nothing")
        import_from_cwd("x", imp=lambda name, package=None: (name, package), package="p"), reload_from_cwd(json, lambda m: m.__name__)
        list(load_extension_class_names("no.such.group")), list(load_extension_classes("no.such.group"))
        dict(load_extension_class_names("console_scripts"))["celery"], callable(dict(load_extension_classes("celery.no"), x=len)["x"])
        qualname(Stubborn), qualname(NS()), gen_task_name(app, "f", "json"), gen_task_name(app, "f", "__main__")
    """,
    "utils.serialization": r"""
        (c := create_exception_cls("E", "m"), c.__name__, c.__module__, c.__bases__, create_exception_cls("E", "m", KeyError).__bases__)[1:]
        ensure_serializable([1, {2}], json.dumps), list(itermro(KeyError, (Exception,))), unwanted_base_classes
        find_pickleable_exception(Stubborn(1, 2)), find_pickleable_exception(Exception(1)), find_pickleable_exception(KeyError(1))
        get_pickleable_etype(KeyError), get_pickleable_etype(subclass(KeyError))
        get_pickleable_exception(KeyError(1)), get_pickleable_exception(Stubborn(1, 2))
        (w := get_pickleable_exception(Exception(threading.Lock)), w := get_pickleable_exception(subclass(Exception)(1)), type(w).__name__, w.exc_cls_name, w.exc_args)[2:]
        (e := get_pickled_exception(UnpickleableExceptionWrapper.from_exception(Stubborn(1, 2))), type(e).__module__, get_pickled_exception(KeyError()))
        raise_with_context(KeyError())
        STRTOBOOL_DEFAULT_TABLE, strtobool("ja", {"ja": True}), b64decode(s=b64encode(s="a"))
        jsonify(obj={"a": (1, None), "b": dt.date(2024, 1, 2), "c": AWARE.astimezone(UTC), "d": NAIVE, "e": TD(seconds=1), "f": dt.time(1, 2)})
        jsonify({"a": 1, "b": {"a": 1, "c": NS()}}, keyfilter=lambda key: key != "a", unknown_type_filter=repr)
        jsonify(NS())
        strtobool("")
    """,
    "utils.nodenames": r"""
        NODENAME_DEFAULT, NODENAME_SEP, WORKER_DIRECT_EXCHANGE.name, WORKER_DIRECT_QUEUE_FORMAT
        node_format("%n %h %d %p %i%I %x", "w1@box.example.com", x="X"), node_format("%n %h", "box")
        host_format("%h %n %d", "box.example.com"), host_format(s="%n", host="box", name="w"), host_format("%h") == socket.gethostname()
        anon_nodename("h") == f"gen{os.getpid()}@h", (q := worker_direct("w@h"), q.name, q.exchange.name, q.routing_key)[1:]
    """,
    "utils.log": r"""
        RESERVED_LOGGER_NAMES == {"celery", "celery.task"}, logger.name, current_process().name, current_process_index()
        logger_isa(logging.getLogger("a.b"), logging.getLogger("a")), logger_isa(logging.getLogger("a"), logging.getLogger("b"))
        (h := logging.FileHandler(os.devnull), logging.getLogger("fds").addHandler(h), h.stream in list(iter_open_logger_fds()))[-1]
        get_multiprocessing_logger().name, LoggingProxy(logger).mode, LoggingProxy(logger).name
    """,
    "utils.debug": r"""
        hfloat(1.0), hfloat(1.23456789), hfloat(1.23456789, 2), list(sample(list(range(10)), 3)), list(sample(list(range(10)), 5, 1))
        humanbytes(s=1536), humanbytes(3 << 20), humanbytes(5), UNITS
        ps() is None or ps().pid == os.getpid(), ps() is None or mem_rss().endswith("MB")
    """,
    "utils.deprecated": r"""
        warned(lambda: warn("x", "1", "2", "use y")), warned(lambda: warn("x", removal="2"))
        warned(lambda: Callable(removal="2")(lambda a: a)(1))
        warned(lambda: subclass(x=Property(removal="2")(lambda self: 1))().x)
        warned(lambda: setattr(subclass(x=Property(removal="2")(lambda self: 1).setter(lambda self, value: 0))(), "x", 1))
        warned(lambda: delattr(subclass(old=Property("1")(id).deleter(id))(), "old"))
    """,
    "utils.graph": r"""
        (g := DependencyGraph([("a", ["b", "c"]), ("b", ["c"]), ("c", [])]), g.topsort(), g.valency_of("a"), g.valency_of("x"), len(g), g["a"], "b" in g, list(g.edges()))[1:]
        (g := DependencyGraph(), g.add_arc(1), g.add_arc(2), g.add_edge(1, 2), g.connect(DependencyGraph([(3, [])])), dict(g.items()))[-1]
        (f := io.StringIO(), DependencyGraph([("a", ["b"]), ("b", [])]).to_dot(f), f.getvalue().split()[0], f.getvalue().count("->"))[2:]
        DependencyGraph(formatter=str.upper).format("a")
    """,
    "utils.sysinfo": r"""
        len(load_average()), available_cpu_count(), is_auto_concurrency(" Auto "), is_auto_concurrency(2), AUTO_CONCURRENCY
        df("/").total_blocks, df("/").path, 0 <= df("/").capacity <= 100, df("/").available <= df("/").total_blocks
    """,
    "utils.threads": r"""
        within(default_socket_timeout(3), lambda _: socket.getdefaulttimeout()), socket.getdefaulttimeout()
        (ran := threading.Event(), t := subclass(bgThread, body=lambda _: ran.set())(), t.name, t.daemon, t.start(), ran.wait(20), t.stop(), t.is_alive())[2:]
        (l := Local(), setattr(l, "a", 1), release_local(l), hasattr(l, "a"))[-1]
        (s := LocalStack(), s.top, s.push(1), s.push(2)) and (len(s), s.top, s.pop(), s.pop(), s.pop())
        bgThread().body()
    """,
    "utils.timer2": r"""
        (t := Timer(), far := t.call_after(500, abs), ran := threading.Event(), t.call_after(0.01, ran.set), ran.wait(20), t.running, t.empty(), len(t.queue), t.clear(), t.empty(), t.stop(), t.is_alive())[4:]
        (t := Timer(), ticks := threading.Semaphore(0), e := t.call_repeatedly(0.01, ticks.release), [ticks.acquire(timeout=20) for _ in "ab"], t.cancel(e), e.canceled, t.stop())[3:]
    """,
    "utils.annotations": r"""
        get_optional_arg(int | None), get_optional_arg(int), get_optional_arg(int | str | None), get_optional_arg(int | str), is_none_type(type(None))
        annotation_is_class(list[int]), annotation_is_class(int), annotation_issubclass(bool, int), annotation_issubclass("a", int)
    """,
    "events.dumper": r"""
        (f := io.StringIO(), Dumper(f).on_event(event("worker-online")), f.getvalue())[-1]
    """,
    "utils.term": r"""
        str(colored().red("a", "b")), str(colored(enabled=False).red("a")), str(colored().bold(colored().green("a"))), str(colored().blue("a") + "b")
        [str(getattr(colored(), name)("a")) for name in "black yellow magenta cyan white underline blink reverse bright ired igreen iyellow iblue imagenta icyan iwhite reset".split()]
        colored().red("a").no_color(), sorted(colored().names), colored().enabled
    """,
    "utils.saferepr": r"""
        saferepr(o={"a": [1, "b"]}), saferepr("abc", maxlen=100), saferepr([[[1]]], maxlevels=5)
    """,
    "utils.iso8601": r"""
        str(warned(lambda: parse_iso8601(datestring="2024-01-02T03:04:05Z"))[0])
    """,
    "local": r"""
        try_import("json").__name__, try_import("no_such_module", 1)
        (c := subclass(x=class_property(lambda cls: cls.__name__)), c.x, c().x)[1:]
        (c := subclass(x=class_property(lambda cls: cls.y).setter(lambda cls, value: setattr(cls, "y", value))), setattr(c(), "x", 1), c.x)[-1]
        Proxy(int, ("11",), {"base": 2}) == 3, PromiseProxy(local=int, args=("2",)) == 2, maybe_evaluate(obj=1), Proxy(lambda: len, name="n").__name__
        (p := Proxy(lambda: [1, 2]), len(p), list(p), 2 in p, p + [3], p[0], Proxy(int) < 1, int(Proxy(float)), isinstance(p, list))[1:]
        (d := {}, operator.setitem(Proxy(lambda: d), "a", 1), d, within(Proxy(lambda c=contextlib.nullcontext(4): c)))[2:]
        (p := PromiseProxy(int), p.__evaluated__(), p.__maybe_evaluate__(), p.__evaluated__(), isinstance(p, Proxy), isinstance(celery.current_app, Proxy))[1:]
        getappattr("conf.task_default_queue")
    """,
    "platforms": r"""
        EX_OK, EX_FAILURE, EX_USAGE, EX_UNAVAILABLE, EX_CANTCREAT, pyimplementation(), signal_name(15), SIGMAP[9], "SIGHUP" in SIGNAMES
        get_errno_name("ENOENT"), get_errno_name(3), parse_uid("root"), parse_uid("12"), parse_gid("root"), parse_gid(7)
        parse_uid("no such user")
        parse_gid("no such group")
        within(ignore_errno("ENOENT"), lambda _: open("absent")), within(ignore_errno(errno.ENOENT, types=(OSError,)), lambda _: open("absent"))
        within(ignore_errno("EPERM"), lambda _: open("absent"))
        int(signals.signum("INT")), int(get_signal("SIGINT")), signals.signum(2), signals.supported("INT"), signals.supported("NO")
        signals.signum("int")
        signals.update(USR1=len, NO=len), signals["USR1"], ignore_signal("USR1"), signals["SIGUSR1"], reset_signal("USR1"), signals["USR1"], install_signal_handler("USR1", abs), signals["USR1"]
        signals.arm_alarm(500), signal.getitimer(signal.ITIMER_REAL)[0] > 0, signals.reset_alarm() and None, signal.getitimer(signal.ITIMER_REAL)
        strargv(["celery", "worker", "-l"]), strargv(["manage.py", "celery", "worker"]), strargv(["celery"]), isatty(fh=io.StringIO())
        set_process_title("a", "b"), set_process_title("a"), set_mp_process_title("a", "b", "host")
        (p := create_pidlock("a.pid"), p.is_locked(), p.read_pid() == os.getpid(), os.path.isabs(p.path), p.release(), p.is_locked(), p.read_pid())[1:]
        within(Pidfile("b.pid"), lambda p: p.is_locked()), os.path.exists("b.pid"), PIDFile is Pidfile
        within(Pidfile("c.pid"), lambda p: Pidfile("c.pid").acquire())
        open("d.pid", "w").write(f"{os.getppid()}\n") and None, Pidfile("d.pid").remove_if_stale(), caught(lambda: create_pidlock("d.pid")).code
        open("e.pid", "w").write("4194999\n"), Pidfile("e.pid").remove_if_stale(), os.path.exists("e.pid"), Pidfile("e.pid").remove_if_stale()
        open("f.pid", "w").write("words\n"), type(caught(Pidfile("f.pid").read_pid)), Pidfile("f.pid").remove_if_stale()
        (f := open("g.txt", "w"), fd_by_path(["g.txt", "absent"]) == [f.fileno()])[-1]
        maybe_drop_privileges(), setuid(os.getuid()), setgid(os.getgid()), set_pdeathsig("SIGKILL")
    """,
    "beat": r"""
        _evaluate_entry_args([BeatLazyFunc(int, "1"), 2]), _evaluate_entry_kwargs({"n": BeatLazyFunc(int, "2")}), _evaluate_entry_args(None), _evaluate_entry_kwargs(None)
        reraise(KeyError, KeyError(1), None)
        NODENAME_DEFAULT, beat_nodename("b@box"), beat_nodename("box"), beat_nodename() == "celerybeat@" + socket.gethostname(), beat_nodename("b@%h") == "b@" + socket.gethostname()
        PersistentScheduler.persistence.__name__, Scheduler(app, lazy=True).Producer is app.amqp.Producer
        (seen := [], s := subclass(PersistentScheduler, persistence=NS(open=lambda *a, **k: seen.append(k) or __import__("shelve").open(*a, **k)))(app, schedule_filename="s"), s.close(), seen)[-1]
        (s := EmbeddedService(app, 3, scheduler_cls=Scheduler), s.name, s.service.max_interval, run_beat(s))[1:]
        (s := EmbeddedService(app, thread=True, scheduler_cls=Scheduler), s.name, s.daemon, s.service.max_interval, run_beat(s))[1:]
        humanize_seconds(60), maybe_schedule(5).seconds, set(crontab(minute=1).minute), symbol_by_name("json:loads").__name__
    """,
    "loaders.base": r"""
        app.loader._smart_import("json") is json, app.loader._smart_import("json:loads").__name__, app.loader._smart_import("json.loads").__name__
        app.loader.find_module("json").__name__, app.loader.import_from_cwd("json").__name__, app.loader.builtin_modules, app.loader.override_backends
        app.loader.now().utcoffset(), app.loader.now(utc=False).tzinfo, BaseLoader.configured
        (l := BaseLoader(app), l.config_from_object(NS(a=1)), l.conf["a"], l.config_from_object("no_such_module", silent=True))[1:]
        BaseLoader(app).config_from_object("no_such_module")
        app.loader.cmdline_config_parser(["worker.prefetch_multiplier=3", "task_acks_late=yes", 'broker.transport_options=(json){"a": 1}', "result.expires=(int)5"])
        app.loader.cmdline_config_parser([".prefetch_multiplier=3"], namespace="worker")
        (seen := [], l := subclass(BaseLoader, on_worker_process_init=lambda _: seen.append(1), on_worker_shutdown=lambda _: seen.append(2))(app), l.init_worker_process(), l.shutdown_worker(), seen)[-1]
        find_related_module("json", "decoder").__name__, find_related_module("json", "tasks"), find_related_module("json", None).__name__
        find_related_module("no_such_package", "tasks")
        [found and found.__name__ for found in autodiscover_tasks(["json", "email"], "decoder")]
        BaseLoader(app).autodiscover_tasks(["json"], "tool"), json.tool.__name__
    """,
    "loaders.default": r"""
        Loader(app).setup_settings(NS(a=1))["a"]
    """,
    "app.utils": r"""
        [hasattr(app.conf, name) for name in "broker_url broker_read_url broker_write_url changes result_backend task_default_exchange task_default_routing_key timezone".split()]
    """,
    "app.backends": r"""
        by_name("redis").__name__, by_name("disabled").__name__, by_name().__name__, by_name("json:JSONDecoder").__name__, by_name("database").__name__
        [(cls.__name__, url) for cls, url in map(by_url, ["redis://host/1", "db+sqlite:///a.db", "redis", None])]
        by_name("mine", NS(override_backends={"mine": "json:JSONDecoder"})).__name__
        by_name("no-such-backend")
        by_name("json")
    """,
    "events": r"""
        event_exchange.name, event_exchange.type, get_exchange(NS(transport=NS(driver_type="redis")), "x").type, get_exchange(NS(transport=NS(driver_type="amqp")), "x").name
        (d := EventDispatcher(app.connection(), app=app), d.app is app, d.pid == os.getpid(), d.serializer, d.headers == {"hostname": d.hostname})[1:]
        (r := EventReceiver(app.connection(), app=app, queue_ttl=5, queue_expires=5), r.clock is app.clock, r.queue_prefix, r.app is app, r.forward_clock() > 0, r.adjust_clock(900))[1:]
    """,
    "events.state": r"""
        HEARTBEAT_EXPIRE_WINDOW, HEARTBEAT_DRIFT_MAX, TASK_EVENT_TO_STATE, heartbeat_expires(10, 5), heartbeat_expires(10, 5, 100), Worker.expire_window, Worker.heartbeat_max
        (s := State(), s.worker_event("online", event("")), s.task_event("started", event("", uuid="1")), list(s.workers), s.tasks["1"].state)[3:]
        (s := State(), s.event(event("task-started", uuid="1")), s.event(event("task-succeeded", uuid="2")), s.clear_tasks(), list(s.tasks), s._clear_tasks(False), list(s.tasks))[3:]
    """,
    "contrib.testing.manager": r"""
        (seen := [], Manager(app).wait_for(lambda: seen[1], IndexError, errback=lambda exc, wait, tries: seen.append((tries, wait)), interval_start=0.01, interval_step=0.01))[-1]
        Manager(app).wait_for(int, ValueError, args=("x",), max_retries=1, interval_start=0.01)
        Manager(app).retry_over_time(int, ValueError, ("1",)), (m := Manager(app), setattr(m, "stdout", io.StringIO()), m.remark("text"), m.stdout.getvalue())[-1]
        Manager(app).ensure_not_for_a_while(lambda: int("x"), ValueError, max_retries=1, interval_start=0.01)
        Manager(app).assert_result_tasks_in_progress_or_completed([NS(state="STARTED")]), Manager.is_result_task_in_progress([NS(state="PENDING")])
    """,
    "events.snapshot": r"""
        (p := Polaroid(app.events.State(), app=app), seen := [], p.shutter_signal.connect(f := lambda **_: seen.append(1)), p.cleanup_signal.connect(g := lambda **_: seen.append(2)), p.shutter(), p.cleanup(), seen, p.app is app)[-2:]
    """,
    "_state": r"""
        app_or_default(app) is app, app_or_default() is get_current_app(), _register_app(app)
        (t := app.task(caught, name="stacked"), _task_stack.push(t), _task_stack.top.name, current_task.name, _task_stack.pop().name, _task_stack.top)[2:]
        (s := app.tasks["stacked"].request_stack, s.push(celery.app.task.Context(id="i")), s.top.id, app.tasks["stacked"].request.id, s.pop().id, s.top)[2:]
    """,
    "app.amqp": r"""
        (q := Queues({"a": {}, "b": {}}), q.select(["a"]), list(q.consume_from), app.amqp.default_queue.name)[2:]
        (p := app.amqp.producer_pool, p.release(p.acquire()), p.force_close_all(), app.pool.force_close_all())[1:]
    """,
    "app.control": r"""
        flatten_reply([{"a": 1}, {"b": 2}])
    """,
    "app.task": r"""
        nested.apply().get(), nested()
        (a := celery.Celery(broker="memory://", task_always_eager=True, set_as_current=False), t := a.tasks[nested.name], t.apply().result, type(t.delay().result))[2:]
    """,
    "app.trace": r"""
        trace_task(app.task(warned), "i", (int,), {}, eager=True, app=app).retval
    """,
    "backends.database": r"""
        (s := SessionManager().session_factory("sqlite:///sessions.db", pool_size=2), s.query(Task).count(), s.query(TaskSet).count(), s.close())[1:]
        (m := SessionManager(), e := m.get_engine("sqlite:///prepared.db"), m.prepare_models(e), m.invalidate("sqlite:///prepared.db"), importlib.import_module("sqlalchemy").inspect(e).get_table_names())[2:]
    """,
    "bin.base": r"""
        (o := CeleryOption(["--own"], help_group="Own", default=2), o.name, o.help_group, o.default, handle_preload_options(within).__name__)[1:]
    """,
    "canvas": r"""
        (s := [signature("a"), signature("b")], g := group(s), g.tasks == s, g.tasks != s, pickle.loads(pickle.dumps(g.tasks)) == s)[2:]
    """,
    "events.event": r"""
        group_from("task-sent"), group_from("own")
    """,
    "security": r"""
        setup_security(app=app)
    """,
    "worker.control": r"""
        ok(1), nok(2), Panel.register(within) is within
    """,
    "worker.state": r"""
        list(active_requests), "i" in active_requests, len(reserved_requests - active_requests), list(requests), len(requests), list(requests.items()), list(requests.values())
        revoked.add("i"), len(revoked), revoked.clear(), len(revoked), revoked_stamps.update(a=1), revoked_stamps.pop("a"), len(revoked_stamps)
    """,
}
