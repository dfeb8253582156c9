package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"runtime"
	"strings"
	"time"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/client"
)

const ssoTimeout = 10 * time.Minute

// loginWithSSO asks the user to paste a code from the browser, which also works over SSH. Polling for
// the session would be unsafe: an attacker could get one by sending the user a login link.
func (a *app) loginWithSSO(ctx context.Context, c *client.Client) (*identityv1.Session, error) {
	login, err := c.StartSSOLogin(ctx)
	if err != nil {
		return nil, err
	}
	a.Notef("Log in with a browser on any machine:\n\n  %s\n\nThen paste the code that it shows: ", login.URL)
	a.openBrowser(ctx, login.URL)

	line := make(chan string, 1)
	go func() { // A read cannot be canceled, so this may last until the process exits.
		text, _ := bufio.NewReader(a.In).ReadString('\n')
		line <- strings.TrimSpace(text)
	}()
	select {
	case code := <-line:
		if code != "" {
			return login.Finish(ctx, code)
		}
		err = errors.New("no code was entered")
	case <-time.After(ssoTimeout):
		err = fmt.Errorf("no code was entered within %s; run the command again", ssoTimeout)
	case <-ctx.Done():
		err = ctx.Err()
	}
	a.Notef("\n")
	return nil, err
}

// openBrowser tries to open url. It ignores failures, because the user also sees the URL.
func (a *app) openBrowser(ctx context.Context, url string) {
	var command []string
	switch browser := a.Getenv("BROWSER"); {
	case browser == "none":
	case browser != "":
		command = []string{browser, url}
	case a.Getenv("SSH_CONNECTION") != "":
	case runtime.GOOS == "darwin":
		command = []string{"open", url}
	case runtime.GOOS == "windows":
		command = []string{"rundll32", "url.dll,FileProtocolHandler", url}
	case a.Getenv("DISPLAY") != "" || a.Getenv("WAYLAND_DISPLAY") != "":
		command = []string{"xdg-open", url}
	}
	if command == nil {
		return
	}
	// The process may be the browser itself, which must outlive the login.
	cmd := exec.CommandContext(context.WithoutCancel(ctx), command[0], command[1:]...)
	if cmd.Start() == nil {
		go func() { _ = cmd.Wait() }()
	}
}
