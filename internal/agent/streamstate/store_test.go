package streamstate

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"zombiezen.com/go/sqlite"
	"zombiezen.com/go/sqlite/sqlitex"

	hubv1 "freehold.dev/freehold/api/hub"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func open(t *testing.T, dir string) *Store {
	t.Helper()
	s, err := Open(dir)
	must(t, err)
	t.Cleanup(func() { _ = s.Close() })
	must(t, s.DisableSync())
	return s
}

func appendBatch(t *testing.T, s *Store, messages ...Message) Batch {
	t.Helper()
	b, err := NewBatch(messages...)
	must(t, err)
	must(t, s.Append([]Batch{b}))
	return b
}

// addLetters adds n dead letters, whose content is their number followed by padding.
func addLetters(t *testing.T, s *Store, n, padding int) {
	t.Helper()
	for i := range n {
		content := append(fmt.Append(nil, i+1), make([]byte, padding)...)
		must(t, s.AddDeadLetter(DeadLetter{Error: "schön", Message: Message{Content: content}}))
	}
}

func wantDepth(t *testing.T, s *Store, buffered, dead int64) {
	t.Helper()
	b, err := s.TotalBacklog()
	must(t, err)
	sizesAgree := (b.Buffer.Bytes == 0) == (buffered == 0) && (b.DeadLetters.Bytes == 0) == (dead == 0)
	if b.Buffer.Messages != buffered || b.DeadLetters.Messages != dead || !sizesAgree {
		t.Fatalf("backlog = %+v, want %d buffered and %d dead", b, buffered, dead)
	}
}

func TestBufferSurvivesReopening(t *testing.T) {
	dir := t.TempDir()
	s := open(t, dir)
	first := []Message{{Content: []byte{0, 0xff}, Metadata: map[string]any{"topic": "a", "offset": int64(-7)}}, {Content: []byte("b")}}
	size := appendBatch(t, s, first...).Size() + appendBatch(t, s, Message{Content: []byte("c")}).Size()
	must(t, s.Close())
	if _, err := s.Read(0, 1); !errors.Is(err, errClosed) {
		t.Errorf("Read after Close = %v", err)
	}
	if b, err := Inspect(dir); err != nil || b.Buffer != (hubv1.QueueDepth{Messages: 3, Bytes: size}) {
		t.Errorf("Inspect = %+v, %v", b, err)
	}
	s = open(t, dir)
	got, err := s.Read(0, 1)
	must(t, err)
	if diff := cmp.Diff([]Entry{{ID: 1, Messages: first}}, got); diff != "" {
		t.Error(diff)
	}
	if oldest, err := s.Oldest(); err != nil || oldest.IsZero() {
		t.Errorf("Oldest = %v, %v", oldest, err)
	}
	must(t, s.Remove([]int64{1, 2, 2}))
	wantDepth(t, s, 0, 0)
	if oldest, err := s.Oldest(); err != nil || !oldest.IsZero() {
		t.Errorf("Oldest of an empty buffer = %v, %v", oldest, err)
	}
	appendBatch(t, s, Message{})
	if got, err := s.Read(2, 1); err != nil || len(got) != 1 {
		t.Errorf("an ID was reused: %v, %v", got, err)
	}
}

func TestInspect(t *testing.T) {
	dir := t.TempDir()
	if b, err := Inspect(dir); err != nil || !b.Empty() || Exists(dir) {
		t.Errorf("without a database: %+v, %v", b, err)
	}
	s := open(t, dir)
	must(t, s.pragmas("user_version = 99"))
	must(t, s.Close())
	if _, err := Inspect(dir); err == nil {
		t.Error("a newer format was read")
	}
	must(t, os.WriteFile(filepath.Join(dir, fileName), bytes.Repeat([]byte("junk"), 2000), 0o600))
	if _, err := Inspect(dir); err == nil {
		t.Error("a corrupt database counts as empty")
	}
}

func TestConcurrentCreation(t *testing.T) {
	for range 20 {
		dir := t.TempDir()
		var wg sync.WaitGroup
		for range 3 {
			wg.Go(func() {
				s, err := Open(dir)
				if err != nil {
					t.Error(err)
					return
				}
				s.Close()
			})
		}
		wg.Wait()
	}
}

func TestDeadLetterPages(t *testing.T) {
	s := open(t, t.TempDir())
	want := DeadLetter{
		ID: 1, FailedAt: time.UnixMilli(1234), Stage: "output", Error: "refused", Attempts: 4,
		Message: Message{Content: []byte{0xff, 0}, Metadata: map[string]any{"k": "v"}},
	}
	must(t, s.AddDeadLetter(want))
	addLetters(t, s, 3, pageBytes/2)
	got, err := s.DeadLetters(0, 1)
	must(t, err)
	if diff := cmp.Diff([]DeadLetter{want}, got); diff != "" {
		t.Error(diff)
	}
	if got, err := s.DeadLetters(1, 100); err != nil || len(got) != 2 || got[0].ID != 2 {
		t.Errorf("got %d large dead letters, %v", len(got), err)
	}
}

func TestSelection(t *testing.T) {
	for name, tc := range map[string]struct {
		sel  Selection
		want []string
	}{
		"none":    {},
		"IDs":     {Selection{IDs: []int64{3, 1, 3, 9}}, []string{"1", "3"}},
		"all":     {Selection{All: true}, []string{"1", "2", "3"}},
		"through": {Selection{All: true, Through: 2}, []string{"1", "2"}},
	} {
		t.Run(name, func(t *testing.T) {
			count := int64(len(tc.want))
			replayed, purged := open(t, t.TempDir()), open(t, t.TempDir())
			addLetters(t, replayed, 3, 0)
			addLetters(t, purged, 3, 0)
			if n, err := purged.Purge(tc.sel); n != count || err != nil {
				t.Errorf("Purge = %d, %v", n, err)
			}
			wantDepth(t, purged, 0, 3-count)
			if n, err := replayed.Replay(tc.sel); n != count || err != nil {
				t.Errorf("Replay = %d, %v", n, err)
			}
			wantDepth(t, replayed, count, 3-count)
			entries, err := replayed.Read(0, 1<<20)
			must(t, err)
			var got []string
			for _, e := range entries {
				got = append(got, string(e.Messages[0].Content))
			}
			if !slices.Equal(got, tc.want) {
				t.Errorf("buffer = %v, want %v", got, tc.want)
			}
		})
	}
}

func TestReplayStopsAtDeadline(t *testing.T) {
	s := open(t, t.TempDir())
	addLetters(t, s, 3, stepBytes/2)
	sel := Selection{All: true, Deadline: time.Unix(1, 0)}
	if n, err := s.Replay(sel); n != 2 || !errors.Is(err, ErrUnfinished) {
		t.Errorf("first Replay = %d, %v", n, err)
	}
	if n, err := s.Replay(sel); n != 1 || err != nil {
		t.Errorf("second Replay = %d, %v", n, err)
	}
}

func TestReplaySparesNewDeadLetters(t *testing.T) {
	s := open(t, t.TempDir())
	addLetters(t, s, 3, stepBytes/2)
	must(t, s.exec(`CREATE TRIGGER fail_again AFTER INSERT ON buffer WHEN new.id < 10 BEGIN
		INSERT INTO dead_letters (error, batch) VALUES ('again', new.batch); END`))
	if n, err := s.Replay(Selection{All: true}); n != 3 || err != nil {
		t.Errorf("Replay = %d, %v", n, err)
	}
}

func TestFailedReplayLosesNothing(t *testing.T) {
	s := open(t, t.TempDir())
	addLetters(t, s, 5, stepBytes/2)
	must(t, s.exec("CREATE TRIGGER fail AFTER INSERT ON buffer WHEN new.id = 4 BEGIN SELECT RAISE(ABORT, 'broken'); END"))
	if n, err := s.Replay(Selection{All: true}); n != 2 || err == nil {
		t.Errorf("Replay = %d, %v", n, err)
	}
	wantDepth(t, s, 2, 3)
}

func TestConcurrentReplaysMoveEachOnce(t *testing.T) {
	dir := t.TempDir()
	a, b := open(t, dir), open(t, dir)
	addLetters(t, a, 12, stepBytes/4)
	var wg sync.WaitGroup
	for _, s := range []*Store{a, b} {
		wg.Go(func() {
			if _, err := s.Replay(Selection{All: true}); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	wantDepth(t, a, 12, 0)
}

func TestExternalBuffersCountUntilPurged(t *testing.T) {
	s := open(t, t.TempDir())
	external := ExternalBuffer{Path: filepath.Join(t.TempDir(), "bento.db")}
	must(t, s.RememberExternal(external))
	wantDepth(t, s, 0, 0) // the file does not exist yet
	conn, err := sqlite.OpenConn(external.Path)
	must(t, err)
	must(t, sqlitex.Execute(conn, "CREATE TABLE messages (id INTEGER PRIMARY KEY, content TEXT)", nil))
	batch := make([]byte, sampleBytes/2)
	binary.BigEndian.PutUint32(batch[4:], 10)
	for range 5 {
		must(t, sqlitex.Execute(conn, "INSERT INTO messages (content) VALUES (?)", &sqlitex.ExecOptions{Args: []any{batch}}))
	}
	must(t, conn.Close())
	appendBatch(t, s, Message{}, Message{})
	addLetters(t, s, 1, 0)
	wantDepth(t, s, 52, 1)
	if n, err := s.PurgeBuffer(Selection{All: true}); n != 52 || err != nil {
		t.Errorf("PurgeBuffer = %d, %v", n, err)
	}
	wantDepth(t, s, 0, 1)
}
