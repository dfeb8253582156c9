package atlas

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

const (
	pollInterval = 500 * time.Millisecond
	// requestTimeout is how long a read or update is retried, which covers a restart of the server.
	requestTimeout = 2 * time.Minute
	// createTimeout includes the download of the image to a host.
	createTimeout = 15 * time.Minute
	deleteTimeout = 5 * time.Minute
)

// pendingError means that an operation is not finished yet.
type pendingError struct{ error }

func pending(format string, args ...any) error { return pendingError{fmt.Errorf(format, args...)} }

// poll repeats try while it returns a pendingError or the server is unavailable. After the timeout,
// it returns the last error.
func poll(ctx context.Context, timeout time.Duration, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var last error
	for {
		err := try(ctx)
		if err != nil && ctx.Err() != nil && last != nil {
			err = last // An attempt that was cut short must not mask the earlier, more useful error.
		}
		if !retryable(err) {
			return err
		}
		last = err
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w (%w)", last, ctx.Err())
		case <-time.After(pollInterval):
		}
	}
}

func retryable(err error) bool {
	if e, ok := errors.AsType[*client.Error](err); ok {
		switch e.Code {
		case http.StatusTooManyRequests, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
			return true
		}
		return false
	}
	if e, ok := errors.AsType[*client.ConnectError](err); ok {
		return !e.Untrusted()
	}
	return errors.As(err, new(pendingError))
}

// ref identifies an object. uid is empty before the object is known.
type ref struct{ name, owner, uid string }

// objects is a collection whose methods see only the object that a ref identifies.
type objects[S, T any] struct{ client.Collection[S, T] }

// find returns nil if the object does not exist, or if the object of that name has another owner or UID.
func (o objects[S, T]) find(ctx context.Context, r ref) (*meta.Resource[S, T], error) {
	obj, err := o.Get(ctx, r.name)
	switch {
	case client.IsNotFound(err):
		return nil, nil
	case err != nil:
		return nil, err
	case obj.Metadata.Labels[atlasv1.LabelOwner] != r.owner || (r.uid != "" && obj.Metadata.UID != r.uid):
		return nil, nil
	}
	return obj, nil
}

// read is like find, but retries.
func (o objects[S, T]) read(ctx context.Context, r ref) (obj *meta.Resource[S, T], err error) {
	err = poll(ctx, requestTimeout, func(ctx context.Context) (err error) {
		obj, err = o.find(ctx, r)
		return err
	})
	return obj, err
}

// ensure creates an object, or returns the owner's existing one. If that one is being deleted, ensure
// waits up to deleteTimeout for it to disappear, and then creates a new one.
func (o objects[S, T]) ensure(ctx context.Context, r ref, labels map[string]string, spec S) (obj *meta.Resource[S, T], err error) {
	in := &meta.Resource[S, T]{Metadata: meta.Metadata{Name: r.name, Labels: labels}, Spec: spec}
	err = poll(ctx, deleteTimeout, func(ctx context.Context) (err error) {
		obj, err = o.find(ctx, r)
		switch {
		case err != nil:
		case obj == nil:
			obj, err = o.Create(ctx, in)
			if client.IsConflict(err) {
				// The request of a killed run may have arrived in the meantime.
				if own, _ := o.find(ctx, r); own != nil {
					return pending("%s was created concurrently", r.name)
				}
			}
		case obj.Metadata.DeletionTimestamp != nil:
			return pending("an earlier %s is still being deleted", r.name)
		}
		return err
	})
	return obj, err
}

// patch applies a merge patch to the spec and labels.
func (o objects[S, T]) patch(ctx context.Context, r ref, labels, spec map[string]any) error {
	return poll(ctx, requestTimeout, func(ctx context.Context) error {
		obj, err := o.find(ctx, r)
		if err != nil {
			return err
		}
		if obj == nil {
			return fmt.Errorf("%s no longer exists", r.name)
		}
		patch, err := json.Marshal(map[string]any{
			"metadata": map[string]any{"resourceVersion": obj.Metadata.ResourceVersion, "labels": labels}, "spec": spec,
		})
		if err == nil {
			_, err = o.Patch(ctx, r.name, patch)
		}
		return o.retryIfChanged(ctx, r, obj, err)
	})
}

// awaitReady waits until an object is ready with its current spec, and fails if it stalls.
func (o objects[S, T]) awaitReady(ctx context.Context, r ref, status func(T) meta.Readiness) (obj *meta.Resource[S, T], err error) {
	err = poll(ctx, createTimeout, func(ctx context.Context) (err error) {
		obj, err = o.find(ctx, r)
		if err != nil {
			return err
		}
		if obj == nil {
			return fmt.Errorf("%s no longer exists", r.name)
		}
		s := status(obj.Status)
		holds := func(conditionType string) bool {
			c := meta.FindCondition(s.Conditions, conditionType)
			return c != nil && c.Status == meta.ConditionTrue && s.ObservedGeneration >= obj.Metadata.Generation
		}
		notReady := fmt.Errorf("the change was requested, but %s is not ready: %s", r.name, readyMessage(s))
		switch {
		case holds(meta.ConditionReady):
			return nil
		case holds(meta.ConditionStalled):
			if meta.FindCondition(s.Conditions, meta.ConditionStalled).Reason == atlasv1.ReasonBootFailed {
				return nil // the host has applied the change
			}
			return notReady
		}
		return pendingError{notReady}
	})
	return obj, err
}

// retryIfChanged turns a conflict or not-found error into a pendingError, which poll retries, if the
// object has changed since it was read.
func (o objects[S, T]) retryIfChanged(ctx context.Context, r ref, read *meta.Resource[S, T], err error) error {
	if client.IsConflict(err) || client.IsNotFound(err) {
		if now, _ := o.find(ctx, r); now == nil || now.Metadata.ResourceVersion != read.Metadata.ResourceVersion {
			return pending("%s was changed concurrently", r.name)
		}
	}
	return err
}

// remove deletes an object and waits until it is gone. status extracts the conditions that explain a
// delay, for the error message.
func (o objects[S, T]) remove(ctx context.Context, r ref, status func(T) meta.Readiness) error {
	return poll(ctx, deleteTimeout, func(ctx context.Context) error {
		obj, err := o.find(ctx, r)
		if err != nil || obj == nil {
			return err
		}
		if obj.Metadata.DeletionTimestamp == nil {
			// The version guarantees that this is still the object whose owner was checked.
			if _, err := o.Delete(ctx, r.name, client.DeleteOptions{ResourceVersion: obj.Metadata.ResourceVersion}); err != nil {
				return o.retryIfChanged(ctx, r, obj, err)
			}
		}
		return pending("%s is still being deleted: %s", r.name, readyMessage(status(obj.Status)))
	})
}

// names lists the objects of an owner.
func (o objects[S, T]) names(ctx context.Context, owner string) (names []string, err error) {
	err = poll(ctx, requestTimeout, func(ctx context.Context) error {
		list, err := o.List(ctx, client.ListOptions{Selector: atlasv1.LabelOwner + "=" + owner})
		if err != nil {
			return err
		}
		names = make([]string, len(list.Items))
		for i, obj := range list.Items {
			names[i] = obj.Metadata.Name
		}
		return nil
	})
	return names, err
}

func readyMessage(r meta.Readiness) string {
	if c := meta.FindCondition(r.Conditions, meta.ConditionReady); c != nil && c.Message != "" {
		return c.Message
	}
	return "the server reports no reason"
}
