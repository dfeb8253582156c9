package services

import (
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// MongoDB runs a server without authentication until the test ends.
func MongoDB(t testing.TB, flags ...string) *Server {
	t.Helper()
	dir, port := t.TempDir(), Port(t)
	argv := []string{
		proctest.Tool(t, "mongodb"), "--dbpath", dir, "--bind_ip", "127.0.0.1", "--port", port,
		"--nounixsocket", "--quiet", "--wiredTigerCacheSizeGB", "0.25",
	}
	return serve(t, port, process(t, dir, nil, append(argv, flags...)...))
}

// OpenSearch runs a single node without authentication until the test ends.
func OpenSearch(t testing.TB) *Server {
	t.Helper()
	dir, port := t.TempDir(), Port(t)
	config := filepath.Join(dir, "config")
	if err := os.Mkdir(config, 0o700); err != nil {
		t.Fatal(err)
	}
	writeFile(t, filepath.Join(config, "opensearch.yml"), `
discovery.type: single-node
network.host: 127.0.0.1
http.port: %s
transport.port: %s
path.data: %q
path.logs: %q
cluster.routing.allocation.disk.threshold_enabled: false
`, port, Port(t), filepath.Join(dir, "data"), filepath.Join(dir, "logs"))
	writeFile(t, filepath.Join(config, "jvm.options"), "-Xmx512m\n-XX:+UseSerialGC\n-XX:TieredStopAtLevel=1\n-javaagent:agent/opensearch-agent.jar\n")
	writeFile(t, filepath.Join(config, "log4j2.properties"),
		"appender.out.type = Console\nappender.out.name = out\nrootLogger.level = warn\nrootLogger.appenderRef.out.ref = out\n")
	argv := []string{proctest.Tool(t, "opensearch")}
	env := []string{"OPENSEARCH_PATH_CONF=" + config, "OPENSEARCH_TMPDIR=" + dir, "OPENSEARCH_JAVA_HOME=" + filepath.Join(argv[0], "../../lib/jvm")}
	if os.Getuid() == 0 {
		// OpenSearch does not run as root, and another user could not read root's tool cache.
		argv = append([]string{"unshare", "--map-user=65534", "--map-group=65534"}, argv...)
	}
	return serve(t, port, process(t, dir, env, argv...))
}
