package tofu

import (
	"io"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestFollowReader(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		file, err := memoryFile("test")
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		done := make(chan struct{})
		go func() {
			defer close(done)
			for _, part := range []string{"first ", "last"} {
				<-time.After(time.Second + time.Millisecond)
				file.WriteString(part)
			}
		}()
		if got, err := io.ReadAll(&followReader{file: file, done: done}); err != nil || string(got) != "first last" {
			t.Errorf("read %q, %v", got, err)
		}
	})
}
