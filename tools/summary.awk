# Reads the "go test -json" events of a run, including its reruns, and lists the flaky tests.
# Exits with 1 if a rerun hid a failure: gotestsum repeats only the tests that it saw fail.
# The environment has TESTS, the selected tests as PACKAGE:NAME, and RUN.
function field(name) {
	return match($0, "\"" name "\":\"[^\"]*") ? substr($0, RSTART + length(name) + 4, RLENGTH - length(name) - 4) : ""
}

function fail(message) {
	print "ERROR: " message
	status = 1
}

/"Action":"(pass|fail|skip)"/ {
	action = field("Action")
	package = field("Package")
	name = field("Test")
	if (name == "") {
		if (action == "fail" && !explained[package]) fail(package " crashed, or failed outside its tests")
		explained[package] = 0
	} else if (name ~ /\//) {
		subtests++
	} else {
		last[package ":" name] = action
		if (action == "fail") failed[package ":" name] = explained[package] = 1
	}
}

END {
	count = split(ENVIRON["TESTS"], tests)
	for (i = 1; i <= count; i++) {
		test = tests[i]
		if (!last[test] || failed[test] && last[test] != "pass") fail(test " did not pass")
		else if (failed[test]) flaky = flaky "\n    " test
	}
	if (ENVIRON["RUN"] ~ /\/./ && !subtests) fail("no subtest matches RUN=" ENVIRON["RUN"])
	print "Flaky tests:" (flaky ? flaky : " none")
	exit status
}
