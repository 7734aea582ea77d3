# Thin targets; each sets up its own environment from nothing. Needs Python 3.15+, make and git.

PYTHON ?= python3
VENV   ?= .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
# The servers' packages have generic names (store, broker): never import them from a stray folder.
export PYTHONSAFEPATH := 1
# Modules are compiled on first use, and must not be compiled again in every process.
export PYTHONDONTWRITEBYTECODE :=

MESSAGES ?= 20000

SEED     ?= 1

# Test processes side by side. Integration tests mostly wait, so they get more processes than there
# are cores.
JOBS     ?= $(shell echo $$((4 * $$(nproc))))
PYTEST   := -m pytest -q -n $(JOBS) --maxprocesses 8 --dist worksteal
# Unit tests keep their cores busy.
test-fast test-quick: PYTEST += -n auto
# NO_SKIPS=1 turns every skipped test into a failure.
PYTEST   += $(if $(NO_SKIPS),-p tests.support.no_skips)
# tests/setup.sh puts programs here.
export PATH := $(PATH):$(CURDIR)/build/tools

.PHONY: help demo test test-all test-fast test-quick jepsen-smoke jepsen-full check-checkers check-controls bench \
	bench-all bench-growth bench-peers lint fmt docs site definitions wheel clean
.PHONY: mutants test-properties interop interop-java interop-go interop-node interop-apache \
	interop-kombu interop-rabbitmq interop-standstill interop-traces test-late-sockets test-lowest test-realistic
.PHONY: test-deploy

help:
	@echo "make demo   a three-replica cluster that survives kill -9 of its leader"
	@echo "make test   the tests that are not marked slow, or all of a part: TESTS=tests/unit/store"
	@echo "make test-all   also those of browsers, database servers, released versions and the test tools"
	@echo "make test-fast   the quickest tests, in under two minutes"
	@echo "make test-quick   all unit and property tests"
	@echo "make test-properties   properties with many more examples, for a night; TIMES=50"
	@echo "make test-late-sockets   the tests while sockets are ready late by chance; SEED=1"
	@echo "make test-realistic   the client's tests with two broker groups, users and TLS, and with one group down"
	@echo "make test-windows   the client's tests under Wine (micromamba; root on Debian to install Wine)"
	@echo "make test-lowest   the README's commands with the oldest allowed dependencies"
	@echo "make test-deploy   deploy/ with real Docker, Kubernetes and systemd, in private namespaces (root)"
	@echo "make jepsen-smoke   clusters of real processes under faults, judged; at most 6 minutes"
	@echo "make jepsen-full    the same with every fault and workload; about an hour"
	@echo "make check-checkers   the history checkers against brute force, and their speed"
	@echo "make check-controls   planted faults, each of which the simulation must find"
	@echo "make mutants   small changes to the code, each of which something must notice; COUNT=300"
	@echo "make interop   RocketMQ's official clients against a cluster (JDK, Maven, Go, Node, Cargo, micromamba)"
	@echo "make interop-kombu   kombu's own tests of transports"
	@echo "make interop-sites   two distant sites: latency with standbys, and switches and restores under load (root, JDK, Maven, Go, Node)"
	@echo "make lint   format check, ruff, mypy, import contracts"
	@echo "make fmt    format and fix what can be fixed"
	@echo "make docs   regenerate the reference pages and tables, then build the site"
	@echo "make site   build the documentation into build/site; a broken link is an error"
	@echo "make manifests   the plain Kubernetes manifests and the chart's copy of the alerts"
	@echo "make screenshots   the pictures of the web console"
	@echo "make definitions   the classes of the gRPC protocol, from dledger/grpc/definitions.proto"
	@echo "make bench  the table of figures, measured in one run"
	@echo "make bench-all   that, the growth and the other brokers, written into their pages; two hours"
	@echo "make bench-growth   how they change as the work grows, with pictures"
	@echo "make bench-peers  the same loads against other replicated brokers; about an hour"
	@echo "make wheel  build the wheel into dist/"
	@echo "make check-release   build the wheel, check it, install it and run it; TAG=vX.Y.Z also checks a tag"
	@echo "make audit  look for known vulnerabilities in the dependencies (needs pypi.org itself)"

# A stamp makes the second time quick: it is rebuilt only when the dependencies change.
$(STAMP): EXTRAS := [dev,docs]
$(STAMP) $(STAMP)-product: pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' \
		|| { echo "Python 3.15 or newer is needed; set PYTHON=..." >&2; exit 1; }
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@echo "installing into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -e ".$(EXTRAS)"
	@rm -rf dledger_mq.egg-info  # pytest would take it for a plugin's, and compile all modules anew
	@touch $(STAMP)-product $@

demo: $(STAMP)-product
	@$(BIN)/dledger demo --messages $(MESSAGES)

test: SELECTED := $(or $(TESTS),-m "not slow")
test-all: SELECTED := $(TESTS)
test test-all: $(STAMP)
	@# Compile the tests once, instead of once in each process.
	@$(BIN)/python -m pytest --collect-only $(TESTS) >/dev/null || true
	$(BIN)/python $(PYTEST) $(SELECTED)

# The loop for contributors. It must stay under two minutes on two cores.
FAST_TESTS := $(addprefix tests/unit/,access broker celery client grpc message nameserver raft \
	remoting store)
test-fast: $(STAMP)
	$(BIN)/python $(PYTEST) tests/test_documents.py $(FAST_TESTS)

test-quick: $(STAMP)
	$(BIN)/python $(PYTEST) tests/unit tests/property

test-lowest: $(STAMP)
	$(PYTHON) -m venv --clear build/venv-lowest
	$(BIN)/uv pip install --quiet --python build/venv-lowest/bin/python --resolution lowest-direct \
		-r pyproject.toml --extra celery --extra console --extra opentelemetry --extra taskiq
	build/venv-lowest/bin/python -m pip install --quiet --disable-pip-version-check --no-deps .
	@rm -rf dledger_mq.egg-info
	build/venv-lowest/bin/python tests/readme.py

# The client's tests in a Windows Python under Wine, against servers on Linux: docs/platforms.md
.PHONY: test-windows
test-windows: $(STAMP)
	PATH="$(abspath $(BIN)):$$PATH" tests/platforms/setup_wine.sh
	PYTHONPATH=. $(BIN)/python -m tests.platforms.wine -q $(TESTS)

# Properties with so many times the examples that the tests try, and others each time.
TIMES ?= 50
test-properties: $(STAMP)
	TIMES=$(TIMES) $(BIN)/python $(PYTEST) -p tests.support.more_examples --timeout 7200 \
		tests/property --ignore-glob "*/test_sim_*"

# On two broker groups with users and TLS; then with one of the groups down.
test-realistic: $(STAMP)
	$(BIN)/python $(PYTEST) -p tests.support.realistic_cluster tests/integration/client \
		tests/integration/celery/test_processes.py
	$(BIN)/python $(PYTEST) -p tests.support.realistic_cluster --group-down tests/integration/client

# In an isolated machine, whose parts are kept in DEPLOY_CACHE (build/deploy): CONTRIBUTING.md
test-deploy: $(STAMP)
	VENV=$(VENV) tests/deploy/machine/machine.sh run python -m pytest $(or $(TESTS),tests/deploy)

# Finds races, in the product and in its tests.
test-late-sockets: $(STAMP)
	SEED=$(SEED) $(BIN)/python $(PYTEST) -p tests.support.late_sockets --real-sockets \
		tests/integration tests/unit

jepsen-smoke: $(STAMP)
	@jepsen_tests/setup.sh
	$(BIN)/dledger jepsen matrix --tier smoke --seed $(SEED)

jepsen-full: $(STAMP)
	@jepsen_tests/setup.sh
	$(BIN)/dledger jepsen matrix --tier full --seed $(SEED)

# Longer than the tests do it (about 3 minutes): checkers against brute force, and their speed.
check-checkers: $(STAMP)
	$(BIN)/python -m jepsen_tests.checkers.cross_check --short 100000 --registers 100000 --long 10000
	$(BIN)/python benchmarks/jepsen_check.py 1000000

# Minutes; writes jepsen_tests/sim/controls.md. The quick ones are part of the tests.
check-controls: $(STAMP)
	$(BIN)/python -m jepsen_tests.sim.control_table --jobs 2 --write

# Official clients, which needs a JDK, Maven, Go, Node, Cargo and micromamba: docs/rocketmq.md
interop: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.run

interop-java: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.run --client java-4.9.8 --client java-5.3.3

interop-go interop-node: interop-%: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.run --client $*

# kombu's own tests of transports, against the processes of `dledger up`: docs/how-to/celery.md
interop-kombu: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.celery.run kombu

# Random Celery scenarios here and on RabbitMQ, which micromamba installs: docs/how-to/celery.md
interop-rabbitmq: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.celery.differential

# One trace through services in Python and Java, with OpenTelemetry's agent (JDK, Maven).
interop-traces: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.traces.run

# Our client against Apache RocketMQ's own servers (JDK 17, Maven): docs/rocketmq.md
interop-apache: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.apache.run

# Two sites 80 ms apart in network namespaces (root, JDK, Maven, Go, Node): interop/README.md
# About twenty minutes; ARGS="--only latency" takes two.
.PHONY: interop-sites
interop-sites: $(STAMP)
	@jepsen_tests/setup.sh
	PYTHONPATH=. $(BIN)/python -m interop.sites.run $(ARGS)

# How long each official client stands still when the leader is killed: about half an hour.
KILLS ?= 5
interop-standstill: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m interop.run --standstill $(KILLS) --groups 1
	PYTHONPATH=. $(BIN)/python -m interop.run --standstill $(KILLS) --groups 2

# Small changes to the code on which messages depend: the tests or the simulation must notice them.
# An hour for 300 on two quiet cores.
mutants: $(STAMP)
	$(BIN)/python -m jepsen_tests.mutants $(if $(COUNT),--count $(COUNT))

lint: $(STAMP)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/python tests/platforms/check_types.py
	$(BIN)/lint-imports

fmt: $(STAMP)
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

docs: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m docs.generators
	PYTHONPATH=. $(BIN)/python docs/rights.py
	PYTHONPATH=. $(BIN)/python docs/tables.py
	$(MAKE) site

site: $(STAMP)
	rm -rf build/site
	$(BIN)/python -m sphinx --quiet --fail-on-warning --nitpicky --fresh-env --conf-dir docs/site \
		--doctree-dir build/doctrees . build/site
	@echo "open build/site/index.html"

# Needs Helm, which tests/setup.sh installs.
.PHONY: manifests
manifests: $(STAMP)
	PYTHONPATH=. $(BIN)/python -m deploy.helm.generate

# A cluster with stuck messages in a browser, into docs/console; needs Chromium.
.PHONY: screenshots
screenshots: $(STAMP)
	PYTHONPATH=. $(BIN)/python docs/console.py

# The compiler must not be newer than the oldest protobuf that pyproject.toml allows.
definitions:
	$(PYTHON) -m venv build/protoc
	build/protoc/bin/pip install --quiet "grpcio-tools==1.72.1"
	build/protoc/bin/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. \
		dledger/grpc/definitions.proto dledger/grpc/health.proto dledger/grpc/reflection.proto

# The table, the growth and the other brokers, one after the other on a machine that does nothing
# else, into docs/performance.md, build/growth/ and benchmarks/peers/README.md; about two hours.
bench-all:
	$(MAKE) bench bench-growth bench-peers WRITE=--write

# On a machine that does nothing else; about a quarter of an hour.
bench: $(STAMP)
	$(BIN)/python benchmarks/table.py

# About 45 minutes, and 45 GB of disk meanwhile. The page and its pictures go to build/growth/.
# ARGS="--retained 1,10,100" also measures 100 million retained messages.
bench-growth: $(STAMP)
	$(BIN)/python benchmarks/growth.py $(ARGS) $(WRITE)

# The same loads against RabbitMQ, Kafka, NATS, Redis and Apache RocketMQ, as far as they can be had;
# QUICK=1 only says which. About an hour; WRITE=--write puts the tables into the docs.
bench-peers: $(STAMP)
	@PYTHON=$(BIN)/python benchmarks/peers/setup.sh
	build/peers/venv/bin/python benchmarks/peers/run.py $(if $(QUICK),--quick) $(WRITE)

# Without the development tools: pip alone, in an environment of its own.
wheel:
	@test -x build/pip/bin/pip || $(PYTHON) -m venv build/pip
	build/pip/bin/pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .
	@rm -rf dledger_mq.egg-info
	@ls dist/*.whl

RELEASE_BIN := build/venv-release/bin
$(RELEASE_BIN)/.installed: pyproject.toml
	$(PYTHON) -m venv --clear build/venv-release
	$(RELEASE_BIN)/pip install --quiet --disable-pip-version-check --group release
	@touch $@

# The hosted workflow runs this for each tag. It publishes nothing.
.PHONY: check-release
check-release: $(RELEASE_BIN)/.installed
	rm -f dist/dledger_mq-*.whl
	$(MAKE) wheel
	$(RELEASE_BIN)/twine check --strict dist/dledger_mq-*.whl
	$(RELEASE_BIN)/python tests/release.py dist/dledger_mq-*.whl --tag="$$TAG"
	$(PYTHON) -m venv --clear build/venv-wheel
	build/venv-wheel/bin/pip install --quiet --disable-pip-version-check dist/dledger_mq-*.whl
	build/venv-wheel/bin/pip check
	env -u PYTHONPATH build/venv-wheel/bin/dledger --version
	env -u PYTHONPATH build/venv-wheel/bin/dledger demo --messages 2000

# The versions that a user of every extra gets today. A package that cannot be looked up is an error,
# so this fails behind a package cache that lacks PyPI's reports, and is not part of .ci/run.
.PHONY: audit
audit: $(RELEASE_BIN)/.installed
	$(PYTHON) -m venv --clear build/venv-audit
	build/venv-audit/bin/pip install --quiet --disable-pip-version-check --no-compile \
		".[celery,console,django,django-tasks,opentelemetry,sqlalchemy,taskiq]"
	@rm -rf dledger_mq.egg-info
	build/venv-audit/bin/pip freeze --exclude dledger-mq >build/audited.txt
	$(RELEASE_BIN)/pip-audit --strict --no-deps --disable-pip --requirement build/audited.txt

clean:
	rm -rf build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
