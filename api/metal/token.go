package metal

import "time"

// MaxTokenTTL is the longest lifetime of a console token or migration grant that a host accepts.
const MaxTokenTTL = 5 * time.Minute
