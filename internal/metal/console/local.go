package console

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// listenRetry is how often the creation of the socket is retried on a full file system.
const listenRetry = 5 * time.Second

// SocketPath returns the path of the local console socket, which only root can open.
func SocketPath(baseDir string) string { return filepath.Join(baseDir, "console.sock") }

// serveLocal serves the commands of "metald vm" on the local socket. It requires no token,
// because anyone who can open the socket can also read and erase the disks.
func (b *Broker) serveLocal(ctx context.Context) error {
	l, err := listenLocal(SocketPath(b.cfg.BaseDir))
	// An error would stop the daemon, and with it the API that can free space by deleting a VM.
	for errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		b.cfg.Logger.WarnContext(ctx, "waiting for free space to create the console socket", "error", err)
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(listenRetry):
		}
		l, err = listenLocal(SocketPath(b.cfg.BaseDir))
	}
	if err != nil {
		return fmt.Errorf("listen on console socket: %w", err)
	}
	defer func() { _ = os.Remove(SocketPath(b.cfg.BaseDir)) }()
	mux := http.NewServeMux()
	mux.HandleFunc("GET /v1/vms/{id}/console", func(w http.ResponseWriter, r *http.Request) {
		mode := metalv1.ConsoleMode(r.URL.Query().Get("mode"))
		if !mode.Valid() {
			mode = metalv1.ConsoleTTY
		}
		h, err := b.Open(r.Context(), token.Grant{VM: r.PathValue("id"), Mode: mode, User: "root@host"})
		if err != nil {
			failLocal(w, err)
			return
		}
		h.ServeHTTP(w, r)
	})
	mux.HandleFunc("DELETE /v1/vms/{id}", func(w http.ResponseWriter, r *http.Request) {
		force := r.URL.Query().Get("force") == "true"
		if err := b.cfg.DeleteVM(r.Context(), r.PathValue("id"), force); err != nil {
			failLocal(w, err)
			return
		}
		b.cfg.Logger.InfoContext(r.Context(), "virtual machine deleted on the local socket", "vm", r.PathValue("id"), "force", force)
		w.WriteHeader(http.StatusAccepted)
	})
	mux.HandleFunc("PUT /v1/vms/{id}/management-access", func(w http.ResponseWriter, r *http.Request) {
		if err := b.cfg.AllowManagement(r.Context(), r.PathValue("id")); err != nil {
			failLocal(w, err)
			return
		}
		b.cfg.Logger.InfoContext(r.Context(), "management access granted on the local socket", "vm", r.PathValue("id"))
		w.WriteHeader(http.StatusAccepted)
	})
	return rest.Serve(ctx, l, mux, rest.ServeOptions{Logger: b.cfg.Logger})
}

func failLocal(w http.ResponseWriter, err error) {
	status := http.StatusServiceUnavailable
	switch {
	case errors.Is(err, vm.ErrNotFound):
		status = http.StatusNotFound
	case errors.Is(err, vm.ErrConflict):
		status = http.StatusConflict
	}
	http.Error(w, err.Error(), status)
}

// listenLocal listens on a Unix socket, replacing a stale one. The caller must remove it.
func listenLocal(path string) (net.Listener, error) {
	if err := fsutil.Remove(path); err != nil {
		return nil, fmt.Errorf("remove stale socket: %w", err)
	}
	l, err := fspath.Listen(context.Background(), path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o600); err != nil {
		_ = l.Close()
		return nil, fmt.Errorf("restrict access: %w", err)
	}
	return l, nil
}
