# `make run` starts a server under ./data, and `make test` runs the quick tests. Both install what they need.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.PHONY: help run build dist release test-release docs pictures image test test-quick test-ci test-full test-all \
    lint lint-clippy lint-rust lint-scripts bench soak proof fuzz clean setup setup-test setup-lint ci-tools full-tools \
    setup-build setup-bench setup-dist setup-quick-test quick-executable pinned-etcd test-etcd matrix test-build \
    embedded dist-test test-root pypi debian-tools conda outdated-etcd container-tools checker list-weekly

# Stop before anything is downloaded or compiled.
ifneq ($(shell uname -s),Linux)
define NEWLINE


endef
ifneq ($(filter-out help,$(MAKECMDGOALS)),)
$(error quorate needs Linux. Run it in a container: docker run --rm -it --name quorate -v "$$PWD":/src \
    -v quorate-target:/src/target -v quorate-data:/src/data -w /src rust:1.100.1-bookworm \
    make $(MAKECMDGOALS) $(MAKEOVERRIDES) $(NEWLINE)For a second terminal, run `docker exec -it quorate bash`)
endif
endif

# The setup may install Python and rustup in directories that are not on the PATH.
export PATH := $(CURDIR)/target/python/bin:$(or $(CARGO_HOME),$(HOME)/.cargo)/bin:$(PATH)
# Everything that is built or downloaded goes under target/, where the scripts and the tests look for it.
override CARGO_TARGET_DIR := $(CURDIR)/target
export CARGO_TARGET_DIR
# The number of compilers that fit into the memory. An optimized build needs more memory for each.
export RELEASE_JOBS := $(or $(RELEASE_JOBS),$(CARGO_BUILD_JOBS),$(shell packaging/jobs.sh 3000))
export CARGO_BUILD_JOBS := $(or $(CARGO_BUILD_JOBS),$(shell packaging/jobs.sh 1800))
build release bench proof: CARGO_BUILD_JOBS = $(RELEASE_JOBS)
# Runs two targets at once. Their recipes clear MAKEFLAGS, or cargo would limit itself to make's two jobs.
BESIDE = --no-print-directory -j2

ETCDS := target/etcd
# A release with known security flaws, for the tests of the warnings about them.
OUTDATED_ETCD := 3.5.36
# The minor versions of etcd that `make build`, `make dist` and `make image` embed, which packaging/etcd.lock pins.
PINNED := $(shell sed -n 's|^go.etcd.io/etcd/server/v3 v\(3\.[0-9]*\)\..*|\1|p' packaging/etcd.lock | sort -V)
# The version that new clusters get. It must match DEFAULT_MINOR in crates/plan/src/etcd_choice.rs.
DEFAULT_ETCD := 3.6
# The version that most tests run.
TEST_ETCD := $(or $(strip $(QUORATE_TEST_ETCD)),$(DEFAULT_ETCD))
ifneq ($(words $(TEST_ETCD)) $(filter 3.4 3.5 3.6 3.7 $(PINNED),$(TEST_ETCD)),1 $(TEST_ETCD))
$(error QUORATE_TEST_ETCD must be a minor version of etcd from 3.4 to 3.7, such as $(DEFAULT_ETCD))
endif
# Embeds the directories $(3) in the executable $(1), with the zstd level $(2).
EMBED_ETCDS = packaging/embed.sh $(1) $(firstword $(3)) $(2) $(wordlist 2,9,$(3))
EMBED_PINNED = $(call EMBED_ETCDS,$(1),$(2),$(addprefix $(ETCDS)/,$(PINNED)))
DATA ?= data
# SOAK and FUZZ are durations in seconds. SAVES and MUTANTS are the numbers of snapshots that `make proof` tests.
SOAK ?= 1800
SAVES ?= 1000
MUTANTS ?= 2000
FUZZ ?= 300

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 24

# Selects the program without the fault-injection feature. There are no examples, but with that flag, cargo gives the
# third-party crates the same features as in the tests, and so it compiles them only once.
WITHOUT_FAULTS = --lib --examples

# `make run` embeds the etcd in this directory instead of a pinned release.
EMBED ?= $(if $(QUORATE_ETCD_RELEASE),$(ETCDS)/any)
PINNED_UP_TO_DEFAULT = $(shell printf '%s\n' $(PINNED) | sed '/^$(DEFAULT_ETCD)$$/q')
RUN_ETCDS = $(if $(EMBED),,$(shell scripts/etcd-for-data.sh "$(DATA)" $(PINNED_UP_TO_DEFAULT)))
# The version of existing data, if it is not pinned. `make run` up to 0.7.0 has kept that etcd in target/etcd/any.
UNPINNED = $(filter-out $(PINNED),$(RUN_ETCDS))

run: setup ## Build quickly, embed etcd and start a server under ./data
	$(if $(and $(EMBED),$(QUORATE_ETCD_RELEASE)),scripts/fetch-etcd.sh any "$(EMBED)")
	@$(if $(EMBED),[ -x "$(EMBED)/etcd" -a -x "$(EMBED)/etcdctl" ] || { echo "Put etcd and etcdctl into $(EMBED)." >&2; exit 1; })
	$(if $(UNPINNED),PATH="$(CURDIR)/$(ETCDS)/any:$$PATH" scripts/fetch-etcd.sh $(UNPINNED) $(ETCDS)/$(UNPINNED))
	$(MAKE) $(BESIDE) quick-executable $(addprefix etcd-,$(filter $(PINNED),$(RUN_ETCDS)))
	cp --remove-destination target/quick/debug/quorate target/quick/quorate
	$(if $(EMBED),packaging/embed.sh target/quick/quorate "$(EMBED)",$(call EMBED_ETCDS,target/quick/quorate,3,$(RUN_ETCDS:%=$(ETCDS)/%)))
	exec target/quick/quorate server --data-dir "$(DATA)"

# Shares the compiled crates with the tests, but leaves their executable, target/debug/quorate, alone.
quick-executable:
	MAKEFLAGS= CARGO_BUILD_BUILD_DIR="$${CARGO_BUILD_BUILD_DIR:-$$CARGO_TARGET_DIR}" \
	    cargo build --locked --profile test --target-dir target/quick --bins $(WITHOUT_FAULTS)

# Keep local paths out of the executable, so that the build is reproducible.
REMAP = $(CURDIR)=/quorate $(or $(CARGO_HOME),$(HOME)/.cargo)=/cargo
SAME_BYTES = RUSTFLAGS='$(addprefix --remap-path-prefix=,$(REMAP))' CFLAGS='$(addprefix -ffile-prefix-map=,$(REMAP))'
# Merge identical functions and strings if Rust links with its own LLD, as it does on amd64. GNU ld cannot do that.
LLD = $(wildcard $(shell PATH="$(PATH)" rustc --print sysroot)/lib/rustlib/x86_64-unknown-linux-gnu/bin/gcc-ld/ld.lld)
MERGE = -Clink-arg=-Wl,--icf=all,-O2

build: setup-build pinned-etcd ## Build the release executable, including etcd: target/release/quorate
	QUORATE_COMMIT=$$(git rev-parse HEAD 2>/dev/null || echo unknown) $(SAME_BYTES) \
	    cargo rustc --release --locked --package quorate --bin quorate -- $(if $(LLD),$(MERGE))
	$(call EMBED_PINNED,target/release/quorate,19)

# The manual comes first, so that a problem with its tool shows before the long build.
dist: setup-dist docs ## Build the tarball, the Debian package (if apt exists) and their checksums in target/dist
	$(MAKE) --no-print-directory build
	packaging/dist.sh target/release/quorate target/dist

release: ## Build the packages, the image and the chart for amd64 and arm64 in target/publish
	packaging/setup.sh release
	packaging/release/build.sh target/publish $(PINNED)

test-release: ## Start, back up and restore a server from each image that make release has built (needs root)
	scripts/unpack.sh target/tools/qemu qemu-aarch64-static qemu-user-static
	tests/release/run.sh target/publish checksums_cover_every_file $(addsuffix _image_serves,$(or $(ARCHITECTURES),amd64 arm64))

docs: setup ## Build the manual as a searchable site: target/docs/index.html
	packaging/docs.sh target/docs

pictures: setup-test embedded pypi ## Retake the dashboard's screenshots in docs/pictures (needs root)
	scripts/pictures.py target/embedded/quorate

image: build ## Build a container image of the release executable with podman, buildah or docker
	packaging/container/image.sh target/release/quorate

# tests/tiers.txt assigns the tests to the tiers quick, ci and full.
TIER ?= $(if $(filter-out 0,$(ALL)),full,quick)

test: test-$(TIER) ## Run the quick tests, the tests of CI with TIER=ci, or all tiers with ALL=1

# In CI, a test fails instead of being skipped if a program or a permission is missing.
RUN_TESTS = scripts/run_tests.py $(if $(CI),--forbid-skips)

test-quick: setup-quick-test
	$(MAKE) $(BESIDE) test-build test-etcd
	scripts/run_tests.py --tier quick
	@echo 'To also test other etcd versions, databases, Kubernetes, the browser and the packages: make test ALL=1'

# With LINT=1, the Rust linters use the CPU time that the tests leave idle.
test-ci: LINTERS = lint-clippy
test-full: LINTERS = lint-rust
test-ci test-full: test-%: setup-test %-tools dist-test
	python3 -B -m unittest discover --quiet -s scripts
	scripts/run_tests.py --lib --ordinary-user
	$(RUN_TESTS) --tier $* $(if $(filter 1,$(LINT)),--meanwhile 'make $(LINTERS)')

test-all: test-full

ci-tools: matrix docs test-root pypi debian-tools container-tools checker
full-tools: ci-tools outdated-etcd

lint: lint-rust lint-scripts ## Check formatting, clippy, rustdoc, dependencies and scripts, with warnings as errors

lint-clippy: setup-lint
	cargo fmt --check
	cargo clippy --locked --all-targets --features fault-injection -- -D warnings
	scripts/check-dependencies.sh

lint-rust: lint-clippy
	cargo clippy --locked --bins $(WITHOUT_FAULTS) -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps $(WITHOUT_FAULTS)

RUFF_FLAGS = --no-cache --line-length 120 --target-version py$(subst .,,$(file <.python-version))

lint-scripts: setup-lint
	scripts/pypi.sh target/tools/linters 'ruff>=0.17,<0.18' 'mypy>=2.5,<2.6'
	shellcheck .ci/* packaging/*.sh packaging/*/*.sh packaging/debian/* scripts/*.sh tests/*/*.sh
	target/tools/linters/bin/ruff check $(RUFF_FLAGS) --select E,F,W,I,UP scripts packaging/release
	target/tools/linters/bin/ruff format $(RUFF_FLAGS) --check scripts packaging/release
	target/tools/linters/bin/mypy --cache-dir target/mypy --strict --exclude pictures.py scripts packaging/release

BENCHES ?= launch cluster snapshot restore recovery s3 archive accounting dashboard datastore relay shared import pods
# The executable to measure. ONLY selects measurements within a benchmark.
MEASURED ?= target/release/quorate

bench: setup-bench $(if $(filter target/release/quorate,$(MEASURED)),build) pinned-etcd etcd-3.4 conda ## Measure the result of make build beside etcd, etcdctl, kine, zip, age, openssl and rclone
	$(if $(filter pods,$(BENCHES)),$(MAKE) container-tools)
	$(if $(filter datastore,$(BENCHES)),scripts/fetch-kine.sh target/tools/kine || [ $$? = 3 ])
	export QUORATE_TEST_EXECUTABLE=$(abspath $(MEASURED)) QUORATE_TEST_EMBEDDED=$(abspath $(MEASURED)); \
	export QUORATE_TEST_REPORTS_SKIPS=1; failed=; \
	for name in $(BENCHES); do \
	    cargo bench --locked --profile driver --bench driver -- $$name $(ONLY) || failed="$$failed $$name"; \
	done; \
	[ -z "$$failed" ] || { echo "bench: FAILED:$$failed" >&2; exit 1; }

# The parts of `make soak`, which can also be run one at a time.
SOAK_PARTS := $(addprefix soak-,models faults incidents quota recovery old-cluster robustness upgrades clients adopt sql databases versions pods compose release repeat)
.PHONY: $(SOAK_PARTS)
SOAK_TOOLS := setup-test matrix embedded debian-tools conda
# Runs tests with a new seed, which make prints as part of the command.
SEED := $(shell date +%s)
SEEDED_TEST = QUORATE_TEST_SEED=$(SEED) $(RUN_TESTS) --time-limit 7200

soak: ## Run the long scenarios, which takes hours (tests/README.md lists its parts)
	$(MAKE) --no-print-directory --keep-going -j1 $(SOAK_PARTS)

# Prints the arguments of each run of make in .github/workflows/weekly.yaml.
list-weekly:
	@printf '%s\n' $(filter-out soak-faults,$(SOAK_PARTS)) proof fuzz
	@printf 'soak-faults QUORATE_TEST_ETCD=%s\n' $(PINNED)

# Run the property tests and the simulation of a shared database with new seeds, and the larger models of recoveries.
soak-models: setup-test
	PROPTEST_RNG_SEED=$(SEED) $(RUN_TESTS) --lib
	$(SEEDED_TEST) --lib --ignored --show-output rejoin::model::
	QUORATE_TEST_SIMULATIONS=40 $(SEEDED_TEST) --lib --show-output simulation::

# Run the enumerated and random disasters, and lose a server at every step of a restore.
soak-faults: export QUORATE_TEST_DEFAULT_TIMING = 1
soak-faults: $(SOAK_TOOLS)
	$(SEEDED_TEST) --test it --ignored --show-output disaster::soak::
	$(SEEDED_TEST) --test it --show-output nothing_acknowledged
	$(SEEDED_TEST) --test it --ignored --show-output absent_at_any_step

# Inject each cause of an election ten times, and check that routine work raises no alarm.
soak-incidents: $(SOAK_TOOLS)
	$(SEEDED_TEST) --test it --ignored --show-output --jobs 1 cluster::incidents::
	$(SEEDED_TEST) --test it --ignored --show-output --jobs 1 cluster::tolerance::

# Fill small quotas with history, keys and leases, on every datastore and under Kubernetes.
soak-quota: $(SOAK_TOOLS)
	$(SEEDED_TEST) --test it --ignored --show-output --jobs 3 --skip comparison:: quota::
	$(SEEDED_TEST) --test it --ignored --show-output --jobs 1 quota::comparison::

# Run the slow tests of the archive, of undelete and revert, of diverged databases and of Kubernetes restores.
soak-recovery: $(SOAK_TOOLS)
	QUORATE_TEST_OPERATIONS=140 $(SEEDED_TEST) --test it recovery::model::
	$(SEEDED_TEST) --test it --ignored --skip ::v3_ archive:: kit::database:: datastore::branches:: restore::kubernetes::

# Keep three servers with a week of backups under load for SOAK seconds, and operate on them.
soak-old-cluster: $(SOAK_TOOLS)
	QUORATE_TEST_SOAK_SECONDS=$(SOAK) $(SEEDED_TEST) --test it --ignored --show-output old_cluster:: attack::day_of

# Run etcd's robustness checker on every datastore.
soak-robustness: $(SOAK_TOOLS) checker
	$(SEEDED_TEST) --test it --ignored --show-output --jobs 2 robustness::

# Upgrade from quorate 0.3.0 and later, compare the calls of 0.5.0 to 0.7.0, and upgrade between versions of etcd.
soak-upgrades: $(SOAK_TOOLS) outdated-etcd
	scripts/build-released.sh 892be88e target/released/892be88e || [ $$? = 3 ]
	scripts/build-released.sh 91174759 target/released/91174759 || [ $$? = 3 ]
	scripts/build-released.sh 589f65bc target/released/589f65bc || [ $$? = 3 ]
	scripts/build-released.sh a2f35463 target/released/a2f35463 || [ $$? = 3 ]
	scripts/build-released.sh 922786d1 target/released/922786d1 || [ $$? = 3 ]
	$(SEEDED_TEST) --test it --ignored --show-output released::upgrade:: released::calls:: etcd_versions::

# Import from a real kine, and serve a real CoreDNS.
soak-clients: $(SOAK_TOOLS)
	scripts/fetch-kine.sh target/tools/kine || [ $$? = 3 ]
	scripts/fetch-coredns.sh target/tools/coredns || [ $$? = 3 ]
	$(SEEDED_TEST) --test it --ignored --show-output datastore::kine:: coredns

# Adopt etcd under Kubernetes, Patroni, passwords and kills, and report the pauses.
soak-adopt: $(SOAK_TOOLS) test-root dist-test
	scripts/test-packages.sh target/tools/test-root target/tools/test-packages \
	    etcd-server etcd-client patroni python3-etcd postgresql || [ $$? = 3 ]
	$(SEEDED_TEST) --test it --ignored --show-output --jobs 1 adopt::soak::

# Run the tests of the SQL datastores with many more operations, kills and power losses.
soak-sql: $(SOAK_TOOLS)
	QUORATE_TEST_OPERATIONS=50000 QUORATE_TEST_KILLS=200 QUORATE_TEST_POWER_LOSSES=50 $(SEEDED_TEST) --test it --show-output datastore::

# Run the slow tests of shared databases.
soak-databases: $(SOAK_TOOLS) pypi
	scripts/build-released.sh 47cd121d target/released/47cd121d || [ $$? = 3 ]
	$(SEEDED_TEST) --test it --ignored --show-output datastore::soak:: datastore::auth::

# Run the tests that depend on etcd's version on every supported version.
soak-versions: $(SOAK_TOOLS)
	$(SEEDED_TEST) --test it --include-ignored ::v3_

# Repeat the tests of startups, snapshots and restores for SOAK seconds.
soak-repeat: $(SOAK_TOOLS)
	end=$$(( $$(date +%s) + $(SOAK) )); runs=0; \
	while [ $$(date +%s) -lt $$end ]; do \
	    $(RUN_TESTS) --test it launch:: snapshot:: restore::; \
	    runs=$$((runs + 1)); echo "soak: $$runs runs without a failure"; \
	done

CONTAINER_TEST = $(SEEDED_TEST) --test containers --ignored --show-output

# Run the slow tests of the Helm chart on a real kubelet.
soak-pods: setup-test embedded container-tools
	$(CONTAINER_TEST) --skip compose::

# Run the tests of the image and the Compose files under podman.
soak-compose: setup-test embedded pypi
	scripts/test-host.sh tools target/tools/podman || [ $$? = 3 ]
	$(CONTAINER_TEST) compose::

# Run and install a release: on glibc 2.28, under qemu, as an RPM and with altered files.
soak-release: setup-test release test-root pypi
	scripts/conda.sh target/tools/glibc sysroot_linux-64=2.28 sysroot_linux-aarch64=2.28 || [ $$? = 3 ]
	scripts/conda.sh target/tools/actionlint actionlint || [ $$? = 3 ]
	scripts/conda.sh target/tools/helm kubernetes-helm=4 || [ $$? = 3 ]
	scripts/unpack.sh target/tools/qemu qemu-aarch64-static qemu-user-static || [ $$? = 3 ]
	tests/release/run.sh target/publish

proof: setup-test matrix ## Test MUTANTS damaged snapshots on real etcd, and compare SAVES direct copies per version with etcd's stream
	QUORATE_PROOF_MUTANTS=$(MUTANTS) $(SAME_BYTES) $(RUN_TESTS) --time-limit 86400 --release --test it \
	    mutants_that_no_etcd_runs_on --ignored --show-output
	QUORATE_SOAK_SAVES=$(SAVES) $(SAME_BYTES) $(RUN_TESTS) --time-limit 86400 --release --test it \
	    copies_are_what_etcd_has --ignored --show-output --jobs 1

fuzz: setup ## Fuzz the database, archive, log and segment parsers and the data directory builder for FUZZ seconds each
	scripts/cargo-tool.sh cargo-fuzz
	for reader in bolt archive edit log segment; do \
	    mkdir -p target/fuzz/corpus/$$reader; \
	    RUSTC_BOOTSTRAP=1 PATH="$(CURDIR)/target/tools/bin:$$PATH" cargo fuzz run --sanitizer none --target-dir target/fuzz $$reader \
	        target/fuzz/corpus/$$reader fuzz/corpus/$$reader -- -max_total_time=$(FUZZ) -max_len=65536 -timeout=10; \
	done

setup:
	packaging/setup.sh run

setup-build:
	packaging/setup.sh build

setup-bench:
	packaging/setup.sh bench

setup-dist:
	packaging/setup.sh dist

setup-quick-test:
	packaging/setup.sh quick

setup-test:
	packaging/setup.sh test

setup-lint:
	packaging/setup.sh lint

pinned-etcd: setup
	$(MAKE) --no-print-directory $(addprefix etcd-,$(PINNED))

# The tests run the pinned versions of etcd, and any release of the other supported versions. If a version is not
# available, its tests are skipped. Sharing the toolchain and settings of the pinned builds saves compiling Go's standard
# library again.
FETCH_ETCD = PATH="$(CURDIR)/target/tools/go/bin:$$PATH" CGO_ENABLED=0 scripts/fetch-etcd.sh

etcd-3.%:
	$(if $(filter 3.$*,$(PINNED)),packaging/build-etcd.sh 3.$* $(ETCDS)/3.$*,$(FETCH_ETCD) 3.$* $(ETCDS)/3.$* || [ $$? = 3 ])

test-etcd: etcd-$(TEST_ETCD)
	@[ -x $(ETCDS)/$(TEST_ETCD)/etcd ] || { echo 'The tests cannot run without etcd $(TEST_ETCD).' >&2; exit 1; }

matrix: pinned-etcd
	$(MAKE) --no-print-directory etcd-3.4

outdated-etcd: pinned-etcd
	$(FETCH_ETCD) $(OUTDATED_ETCD) $(ETCDS)/outdated || [ $$? = 3 ]

# Embeds etcd in a copy of the executable, for the tests of that feature. The other tests need an executable without it.
embedded: pinned-etcd test-build
	mkdir -p target/embedded
	cp target/debug/quorate target/embedded/quorate.new
	$(call EMBED_PINNED,target/embedded/quorate.new,3)
	mv target/embedded/quorate.new target/embedded/quorate

# Builds everything that the tests need, with the same settings as `make test`, so that nothing is compiled twice.
test-build: setup
	MAKEFLAGS= cargo test --locked --no-run --features fault-injection

# Builds the tarball and the package for the installation tests, as `make dist` does, but from the test executable.
dist-test: setup-dist embedded
	packaging/dist.sh target/embedded/quorate target/dist/test 1

# A minimal Debian system for the installation tests to boot. Without it, those tests are reported as skipped.
test-root:
	scripts/test-root.sh target/tools/test-root || [ $$? = 3 ]

# Test tools from PyPI, such as moto (a second S3 implementation), Ansible and Patroni. Without them, the tests that
# need them are reported as skipped.
pypi:
	scripts/pypi.sh target/tools/pypi 'moto[s3,server]>=5.2,<6' 'ansible-core>=2.22,<3' 'etcd3gw>=2.8,<3' \
	    'patroni[etcd3]>=4.1,<5' 'psycopg[binary]>=3.3,<4' 'axe-core-python>=0.1,<1' || [ $$? = 3 ]

# Prometheus, which evaluates the alerting rules, and PgBouncer. Without them, their tests are reported as skipped.
debian-tools:
	scripts/unpack.sh target/tools/prometheus 'prometheus promtool' prometheus promtool || [ $$? = 3 ]
	scripts/unpack.sh target/tools/pgbouncer pgbouncer pgbouncer libevent-2.1-7 libevent-2.1-7t64 libc-ares2 libcares2 || [ $$? = 3 ]

# PostgreSQL 18, MySQL 9, Kubernetes, Helm and SeaweedFS from conda-forge. Without micromamba, their tests are skipped.
conda:
	scripts/conda.sh target/tools/postgres18 postgresql=18 || [ $$? = 3 ]
	scripts/conda.sh target/tools/mysql9 mysql-server=9 mysql-client=9 || [ $$? = 3 ]
	scripts/conda.sh target/tools/kubernetes kubernetes-server=1.34 kubernetes-client=1.34 || [ $$? = 3 ]
	scripts/conda.sh target/tools/helm kubernetes-helm=4 || [ $$? = 3 ]
	scripts/conda.sh target/tools/seaweedfs seaweedfs || [ $$? = 3 ]

# CoreDNS and a container runtime, which tests/containers/node.sh combines with Kubernetes into a node that runs pods.
# Without them, their tests are reported as skipped.
container-tools: conda
	scripts/conda.sh target/tools/cluster-dns coredns || [ $$? = 3 ]
	scripts/unpack.sh target/tools/containerd 'containerd containerd-shim-runc-v2 ctr runc busybox nft bridge host-local loopback' \
	    containerd runc libseccomp2 busybox-static containernetworking-plugins \
	    nftables libnftables1 libnftnl11 libjansson4 libmnl0 libxtables12 libedit2 libbsd0 || [ $$? = 3 ]

# etcd's robustness checker. Without Go, its tests are reported as skipped.
checker: pinned-etcd
	scripts/build-checker.sh target/tools/checker || [ $$? = 3 ]

clean: ## Remove all build output, but keep ./data
	cargo clean
