package flow

import (
	"errors"
	"regexp"
	"strings"
)

func anyOf(patterns ...string) *regexp.Regexp {
	return regexp.MustCompile(`(?i)` + strings.Join(patterns, "|"))
}

// Bento's components reduce most errors to text, so outages are recognized by that. [Summarize] shows
// whatever these patterns match, so they must not match arbitrary text.
var (
	// unavailable matches errors that say nothing about the message.
	unavailable = anyOf(
		// Network and TLS
		`\bdial (tcp|udp|unix)|connection refused|no such host|no route to host|network is (unreachable|down)|not connected`,
		`context canceled|failed to verify certificate|remote error: tls|TLS handshake|response code \((429|503|507)\)`,
		// Files and SQLite
		`no space left on device|disk quota exceeded|read-only file system|too many open files|input/output error`,
		`database is locked|database or disk is full|readonly database`,
		// PostgreSQL and MySQL
		`database system is |terminating connection|too many (clients|connections)|remaining connection slots`,
		`authentication failed|access denied for user|permission denied for|in a read-only transaction|shutdown in progress`,
		`\bError (1021|1047|1049|1114|1129|1142|1203|1226|1290|1792|1836|1927) \(`,
		// Redis
		`(?-i:\b(NOAUTH|WRONGPASS|MISCONF|NOREPLICAS|MASTERDOWN|CLUSTERDOWN)\b)|OOM command not allowed|read only replica`,
		`Redis is (loading|busy)|max number of clients`,
		// MongoDB
		`server selection error|during connection handshake|was cleared because another operation failed`,
		`\((NotWritablePrimary|NotPrimary(NoSecondaryOk|OrSecondary)|PrimarySteppedDown|InterruptedDueToReplStateChange)\)`,
		`\((InterruptedAtShutdown|ShutdownInProgress|OutOfDiskSpace|Unauthorized)\)|user writes blocked|write concern error`,
		// Kafka
		`run out of available brokers|NOT_ENOUGH_REPLICAS|LEADER_NOT_AVAILABLE|fewer in-sync replicas|leadership election`)
	// interrupted matches errors that an outage usually causes, but that one message can also provoke.
	interrupted = anyOf(
		`(i/o|nats:|pool|lock wait) timeout|timed out|deadline exceeded|connection (reset|closed|lost)|broken pipe`,
		`(bad|invalid|closed network|closed idle) connection|(^|": )(unexpected )?EOF$|response code \((401|408|502|504)\)`,
		`socket was unexpectedly closed|incomplete read of|server sent GOAWAY|no response from stream`,
		`cluster_block_exception|index_closed_exception`)
	// invalid matches errors that blame the content of the message.
	invalid = anyOf(`failed assignment|violates (check|not-null|unique) constraint|invalid input syntax|response code \((400|422)\)`)

	// These match PostgreSQL's error codes which, unlike its texts, do not depend on the server's language.
	unavailableState = regexp.MustCompile(`^(080|25006|28|3D|53[134]|57P|58)`)
	interruptedState = regexp.MustCompile(`^(40|53|55|57)`)

	// knownPhrase matches the parts of an error that come from software or from the config.
	knownPhrase = anyOf(
		`^Failed to send message to \w+|^Processor failed|^Failed to test case \d+|^Message dropped|^Rejecting message`,
		`^(Attempting to write|Successfully wrote) \d+ messages|the processors dropped it when it was retried`,
		`failed assignment \(line \d+\)|(from )?field \x60this[\w.]*\x60|expected \w+ value, got (null|string|number|bool|array|object|bytes)`,
		`unable to reference message as structured|invalid character|invalid syntax|interpolation error|not a JSON document`,
		`(unexpected )?response code \(\d{3}\)|\bError \d{4} \(\w{5}\)|(relation|column|database) "\.\.\."|does not exist`,
		`violates foreign key constraint|duplicate key|out of range|value too long|syntax error|failed validation|deadlock`,
		`canceling statement|no such (file or directory|table)|mapper_parsing_exception|\bWRONGTYPE\b`,
		unavailable.String(), interrupted.String(), invalid.String(), `permission denied`)

	quotedValue  = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\B'[^']*'`)
	responseBody = regexp.MustCompile(`(?s)(unexpected response code .*?), Error: .*`)
)

// WithoutValues removes whatever is in quotes, and the body of an HTTP response, from the text of an error.
func WithoutValues(text string) string {
	return quotedValue.ReplaceAllString(responseBody.ReplaceAllString(text, "$1"), `"..."`)
}

// Summarize keeps the known phrases of an error's text, and replaces the rest with "...". A server or
// a mapping can put the content of a message anywhere in an error, in any form.
func Summarize(text string) string {
	const maxExaminedBytes = 2048
	text = WithoutValues(text)
	var summary strings.Builder
	omit := func(gap string) {
		if strings.Trim(gap, " :,") != "" {
			gap = " ... "
		}
		summary.WriteString(gap)
	}
	end := 0
	for _, match := range knownPhrase.FindAllStringIndex(text[:min(len(text), maxExaminedBytes)], -1) {
		omit(text[end:match[0]])
		summary.WriteString(text[match[0]:match[1]])
		end = match[1]
	}
	if end == 0 {
		return "(text withheld, since it may quote a message)"
	}
	omit(text[end:])
	return strings.TrimSpace(summary.String())
}

func matches(pattern *regexp.Regexp, errorText string) bool {
	fromMapping := strings.Contains(errorText, "failed assignment")
	return !fromMapping && pattern.MatchString(WithoutValues(errorText))
}

// IsOutage reports whether the text of an error suggests that a server is unavailable, rather than
// that it has refused a message.
func IsOutage(text string) bool { return matches(unavailable, text) || matches(interrupted, text) }

func isUnavailable(err error) bool {
	return unavailableState.MatchString(sqlState(err)) || matches(unavailable, err.Error())
}

func isInterrupted(err error) bool {
	return interruptedState.MatchString(sqlState(err)) || matches(interrupted, err.Error())
}

// sqlState returns the code of a PostgreSQL error, or "".
func sqlState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}
