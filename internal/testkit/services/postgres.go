package services

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// postgresDir returns the directory of the PostgreSQL binaries.
func postgresDir(t testing.TB) string {
	t.Helper()
	dir := os.Getenv("FREEHOLD_POSTGRES")
	if dir == "" {
		found, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
		if len(found) > 0 {
			dir = found[len(found)-1]
		} else if path, err := exec.LookPath("initdb"); err == nil {
			dir = filepath.Dir(path)
		}
	}
	if _, err := os.Stat(filepath.Join(dir, "initdb")); dir == "" || err != nil {
		t.Fatal("initdb not found: install PostgreSQL, or set FREEHOLD_POSTGRES to the directory of its binaries")
	}
	return dir
}

// Database is a PostgreSQL server.
type Database struct {
	*Server
	// DSN connects as the user "freehold".
	DSN string
}

var fastSettings = []string{"-c", "fsync=off", "-c", "shared_buffers=16MB"}

// Postgres runs a server until the test ends. If the test runs as root, the server runs as another
// user, as PostgreSQL requires.
func Postgres(t testing.TB) *Database {
	t.Helper()
	return postgres(t, "", nil, fastSettings...)
}

// DurablePostgres is like [Postgres], but has the default settings and its data on disk.
func DurablePostgres(t testing.TB) *Database {
	t.Helper()
	return postgres(t, "/var/tmp", nil)
}

// Standby runs an asynchronous standby of db until the test ends.
func (db *Database) Standby() *Database {
	db.t.Helper()
	return postgres(db.t, "", db, fastSettings...)
}

// Promote makes a standby a primary. It receives no later commits of the old one.
func (db *Database) Promote() {
	db.t.Helper()
	if db.Count("SELECT pg_promote()::int") != 1 {
		db.t.Fatal("the standby was not promoted")
	}
}

// postgres runs a standby of primary, or an empty server if primary is nil.
func postgres(t testing.TB, parent string, primary *Database, settings ...string) *Database {
	t.Helper()
	binDir := postgresDir(t)
	dir, err := os.MkdirTemp(parent, "fh-pg-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	data := filepath.Join(dir, "data")
	var attr *syscall.SysProcAttr
	if os.Getuid() == 0 {
		const nobody = 65534
		attr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
		if err := os.Chown(dir, nobody, nobody); err != nil {
			t.Fatal(err)
		}
	}
	run := func(binary string, args ...string) *exec.Cmd {
		c := exec.CommandContext(context.Background(), filepath.Join(binDir, binary), args...)
		c.Dir = dir
		c.SysProcAttr = attr
		c.Env = []string{"PATH=" + os.Getenv("PATH"), "LC_ALL=C", "HOME=" + dir}
		return c
	}
	if primary == nil {
		proctest.Run(t, run("initdb", "-D", data, "-U", "freehold", "--auth=trust", "--no-sync", "-E", "UTF8"))
	} else {
		proctest.Run(t, run("pg_basebackup", "-D", data, "-d", primary.DSN, "--write-recovery-conf", "--checkpoint=fast", "--no-sync"))
	}
	port := Port(t)
	db := &Database{DSN: "host=127.0.0.1 port=" + port + " user=freehold dbname=postgres sslmode=disable"}
	const fastShutdown = syscall.SIGINT // SIGTERM would wait for all sessions to end.
	owner := proctest.NewOwner(t, fastShutdown)
	db.Server = serve(t, port, func() func() {
		cmd := run("postgres", append([]string{"-D", data, "-k", dir, "-h", "127.0.0.1", "-p", port}, settings...)...)
		p := owner.Start(t, cmd)
		wait.NoError(t, "PostgreSQL accepts connections", func() error {
			c, err := pgx.Connect(t.Context(), db.DSN)
			if err != nil {
				return err
			}
			return c.Close(t.Context())
		})
		return func() { _ = p.Stop(fastShutdown) }
	})
	return db
}

// Exec runs a statement.
func (db *Database) Exec(statement string, args ...any) {
	db.t.Helper()
	c, err := pgx.Connect(db.t.Context(), db.DSN)
	if err != nil {
		db.t.Fatal(err)
	}
	defer c.Close(db.t.Context())
	if _, err := c.Exec(db.t.Context(), statement, args...); err != nil {
		db.t.Fatal(err)
	}
}

// Count returns the integer result of query.
func (db *Database) Count(query string) (n int) {
	db.t.Helper()
	c, err := pgx.Connect(db.t.Context(), db.DSN)
	if err != nil {
		db.t.Fatal(err)
	}
	defer c.Close(db.t.Context())
	if err := c.QueryRow(db.t.Context(), query).Scan(&n); err != nil {
		db.t.Fatal(err)
	}
	return n
}

// Dump runs pg_dump and returns the path of the archive.
func (db *Database) Dump() string {
	db.t.Helper()
	archive := filepath.Join(db.t.TempDir(), "dump")
	db.runClient("pg_dump", "--format=custom", "--no-sync", "--file="+archive)
	return archive
}

// Restore runs pg_restore on an archive.
func (db *Database) Restore(archive string, flags ...string) {
	db.t.Helper()
	db.runClient("pg_restore", append(flags, archive)...)
}

func (db *Database) runClient(binary string, args ...string) {
	db.t.Helper()
	args = append([]string{"--dbname=" + db.DSN}, args...)
	proctest.Run(db.t, exec.CommandContext(db.t.Context(), filepath.Join(postgresDir(db.t), binary), args...))
}
