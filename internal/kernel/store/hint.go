package store

import "context"

type expectedEmptyKey struct{}

// ExpectEmpty returns a context that tells [Store.Update] which queries its callback will probably find
// empty, such as the name of an object that it creates. The store checks those of all waiting updates in
// one round trip. This is only a hint: the results of the update do not depend on it.
//
// Only the Kind and the Name or Prefix of each query are used.
func ExpectEmpty(ctx context.Context, queries ...Query) context.Context {
	return context.WithValue(ctx, expectedEmptyKey{}, queries)
}

// ExpectedEmpty returns the queries that were passed to [ExpectEmpty].
func ExpectedEmpty(ctx context.Context) []Query {
	queries, _ := ctx.Value(expectedEmptyKey{}).([]Query)
	return queries
}
