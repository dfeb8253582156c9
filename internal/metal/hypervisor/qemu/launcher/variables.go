package launcher

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"slices"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/uefivars"
)

const (
	// saverFlag makes [Main] run a [VariableSaver].
	saverFlag = "--save-uefi-variables"
	// saverEnvKey passes the [VariableSaver] in the environment, which is hidden from other users.
	saverEnvKey = "FREEHOLD_SAVER"
	// saverLifelineFD is the storage daemon's end of the pipe that ties it to the saver.
	saverLifelineFD = LockFD - 4
)

// VariableSaver describes the process that runs a [uefivars.Saver] for as long as a storage daemon lives.
type VariableSaver struct {
	// Path is the file of the variables. It has at most MaxBytes.
	Path     string `json:"path"`
	MaxBytes int64  `json:"max_bytes"`
	// Client writes to Object in Namespace. SearchPath is the PATH that has Ceph's commands.
	Client     ceph.Client `json:"client"`
	Namespace  string      `json:"namespace"`
	Object     string      `json:"object"`
	SearchPath string      `json:"search_path"`
}

// startSaver runs this program as the saver. It stays root, because it needs both the VM's file and the daemon's key,
// and the users of the VM and the daemon must each have only one of them. Like metald, it does not interpret the file.
func startSaver(s VariableSaver, claim *Claim) error {
	config, err := json.Marshal(s)
	if err != nil {
		return fmt.Errorf("encode its configuration: %w", err)
	}
	// With the lock, the daemon counts as running for as long as the saver can write.
	lock, err := claim.inherit()
	if err != nil {
		return fmt.Errorf("take the liveness lock: %w", err)
	}
	command := os.Args[:len(os.Args)-1] // without the daemon's directory
	lifeline, err := startTied(&exec.Cmd{
		Path: "/proc/self/exe", Args: slices.Concat(command, []string{saverFlag}), Stderr: os.Stderr, ExtraFiles: []*os.File{lock},
		Env: []string{"GOMAXPROCS=1", "PATH=" + s.SearchPath, saverEnvKey + "=" + string(config)},
	})
	if err != nil {
		return err
	}
	return inheritAs(lifeline, saverLifelineFD)
}

// runSaver is the process that startSaver starts. It runs until it is killed.
func runSaver() error {
	var s VariableSaver
	if err := json.Unmarshal([]byte(os.Getenv(saverEnvKey)), &s); err != nil {
		return fmt.Errorf("decode the configuration: %w", err)
	}
	put := func(ctx context.Context, read func() ([]byte, error)) error {
		return s.Client.PutCurrent(ctx, s.Namespace, s.Object, read)
	}
	saver := uefivars.Saver{Path: s.Path, MaxBytes: s.MaxBytes, Put: put, Logger: slog.New(slog.NewTextHandler(os.Stderr, nil))}
	saver.Run(context.Background())
	return nil
}
