# Reads the "go test -json" events of a run, including its reruns, and lists the slowest packages,
# the slowest tests and the flaky tests.
# Exits with 1 if a rerun hid a failure: gotestsum repeats only the tests that it saw fail.
# The first input lists the selected tests as DIRECTORY:NAME. The environment has MODULE and RUN.
function field(name) {
	return match($0, "\"" name "\":\"[^\"]*") ? substr($0, RSTART + length(name) + 4, RLENGTH - length(name) - 4) : ""
}

function fail(message) {
	print "ERROR: " message
	status = 1
}

function depth(name,    elements) {
	return split(name, elements, "/")
}

# slowest prints up to limit entries of seconds that took a second or more, in descending order.
function slowest(title, seconds, limit,    key, top) {
	for (; limit > 0; limit--) {
		top = ""
		for (key in seconds) if (top == "" || seconds[key] > seconds[top]) top = key
		if (top == "" || seconds[top] < 1) return
		printf "%s%8.1f s  %s\n", title, seconds[top], top
		title = ""
		delete seconds[top]
	}
}

NR == FNR {
	tests[++count] = $0
	selected[$0] = 1
	next
}

# A crash leaves tests that started but never ended. Benchmarks never report their end.
/"Action":"(start|run)"/ && field("Test") !~ /^Benchmark/ {
	unfinished[field("Package") " " field("Test")]++
}

/"Output":"signal: / && field("Test") == "" {
	fail(field("Package") " was killed by a signal")
}

/"Action":"(pass|fail|skip)"/ {
	unfinished[field("Package") " " field("Test")]--
	action = field("Action")
	package = "." substr(field("Package"), length(ENVIRON["MODULE"]) + 1)
	name = field("Test")
	elapsed = match($0, /"Elapsed":[0-9.]+/) ? substr($0, RSTART + 10, RLENGTH - 10) + 0 : 0
	if (name == "") {
		packageSeconds[package] += elapsed
		packages++
		if (action == "fail" && !explained[package]) fail(package " crashed, or failed outside its tests")
		explained[package] = 0
	} else if (name ~ /\//) {
		if (depth(name) >= depth(ENVIRON["RUN"])) subtests++
		if (action == "fail") failed[package ":" name] = 1
		if (action == "skip" && failed[package ":" name]) fail(package ":" name " failed, and was then skipped")
		# The time of a test excludes its parallel subtests.
		testSeconds[package ":" name] += elapsed
	} else {
		testSeconds[package ":" name] += elapsed
		last[package ":" name] = action
		if (action == "fail") failed[package ":" name] = explained[package] = 1
	}
}

END {
	slowest("Time per package:\n", packageSeconds, packages)
	slowest("Slowest tests:\n", testSeconds, 20)
	for (i = 1; i <= count; i++) {
		test = tests[i]
		if (test ~ /:Example/ && !last[test]) continue # An example without output is only compiled.
		if (!last[test] || (failed[test] && last[test] != "pass")) fail(test " did not pass")
		else if (failed[test]) flaky = flaky "\n    " test
	}
	for (test in last) {
		if (!(test in selected)) print "WARNING: " test " ran only because a selected test has the same name; rename one of them"
	}
	for (test in unfinished) if (unfinished[test] > 0) fail(test " did not finish")
	if (ENVIRON["RUN"] ~ /\/./ && !subtests) fail("no subtest matches RUN=" ENVIRON["RUN"])
	if (flaky) print "Flaky tests:" flaky
	exit status
}
