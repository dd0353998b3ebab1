package directory

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
)

func TestMain(m *testing.M) {
	testutil.TuneForFakeTime()
	goleak.VerifyTestMain(m)
}
