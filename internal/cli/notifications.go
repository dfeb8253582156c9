package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	notifyv1 "freehold.dev/freehold/api/notify"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
)

const (
	// No flag takes the URL itself, which other users could read in the list of processes.
	urlFlagName = "url-file"
	maxURLFile  = 16 << 10
)

// notificationCommands returns the commands for notification channels by verb.
func (a *app) notificationCommands() map[string][]*cobra.Command {
	return map[string][]*cobra.Command{"create": {a.createChannelCommand()}, "set": {a.setChannelCommand()}, "test": {a.testChannelCommand()}}
}

func (a *app) createChannelCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "notification-channel NAME --url-file FILE",
		Short: "Send what needs attention to a mailbox, webhook, phone or chat",
		Long: `Send a message when something needs attention, and when it has recovered. The URL selects the service:

  smtp://USER:PASSWORD@HOST:587/?from=ADDRESS&to=ADDRESS
  ntfy://ntfy.sh/TOPIC
  https://HOST/PATH      (a webhook that receives JSON with title and message)

The other schemes are gotify, slack, discord, googlechat, matrix, mattermost, rocketchat, telegram, zulip
and generic, in the format of shoutrrr. The server stores the URL encrypted, and never returns it.`,
		Example: "  freehold create notification-channel ops --url-file ops.url\n  freehold test notification-channel ops",
	}
	readURL := a.urlFlag(cmd)
	var in notifyv1.NotificationChannel
	cmd.Flags().StringToStringVar(&in.Metadata.Labels, "labels", nil, "labels, as KEY=VALUE")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) (err error) {
		in.Metadata.Name = t.Name
		if in.Spec.URL, err = readURL(); err != nil {
			return err
		}
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		if _, err := client.NotificationChannels(c).Create(ctx, &in); err != nil {
			return err
		}
		creator.Created(t)
		a.Notef("Check it with 'freehold test %s'.\n", t)
		return nil
	})
}

func (a *app) setChannelCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "notification-channel NAME --url-file FILE",
		Short: "Replace the URL of a notification channel",
		Long:  "Replace the URL of a notification channel. Its waiting messages go to the new URL.",
	}
	readURL := a.urlFlag(cmd)
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		url, err := readURL()
		if err != nil {
			return err
		}
		patch, err := json.Marshal(map[string]any{"spec": notifyv1.NotificationChannelSpec{URL: url}})
		if err != nil {
			return fmt.Errorf("encode the URL: %w", err)
		}
		if _, err := client.NotificationChannels(c).Patch(ctx, t.Name, patch); err != nil {
			return err
		}
		a.Printf("%s updated\n", t)
		return nil
	})
}

func (a *app) testChannelCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "notification-channel NAME",
		Short: "Send a test message through a notification channel",
		Long:  "Send a test message, and wait up to 20 seconds for the service to accept it. If it does not, print the cause and fail.",
	}
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if err := c.TestNotificationChannel(ctx, t.Name); err != nil {
			return err
		}
		a.Printf("%s delivered a test message\n", t)
		return nil
	})
}

// urlFlag adds the required flag --url-file, and returns a function that reads the URL.
func (a *app) urlFlag(cmd *cobra.Command) func() (string, error) {
	file := cmd.Flags().String(urlFlagName, "", "`file` with the URL, or - for standard input")
	_ = cmd.MarkFlagRequired(urlFlagName)
	return func() (string, error) {
		name, data, err := a.ReadFile(*file, maxURLFile)
		if err != nil {
			if strings.Contains(*file, "://") {
				return "", fmt.Errorf("--%s takes the name of a file that contains the URL, or - for standard input", urlFlagName)
			}
			return "", fmt.Errorf("--%s: %w", urlFlagName, err)
		}
		words := strings.Fields(string(data))
		if len(words) != 1 {
			return "", fmt.Errorf("--%s: %s must contain exactly one URL, without spaces", urlFlagName, name)
		}
		return words[0], nil
	}
}
