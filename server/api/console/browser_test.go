//go:build console

package console_test

import (
	"context"
	"fmt"
	"log"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/chromedp"
)

// This file drives a headless Chromium for the tests in console_test.go.

const (
	waitTimeout  = time.Minute
	pollInterval = 200 * time.Millisecond

	wideScreen, narrowScreen = 1360, 390 // CSS pixels
)

// browser is the Chromium that all tests share.
var browser context.Context

func TestMain(m *testing.M) {
	program, err := exec.LookPath("chromium")
	if err != nil {
		log.Fatalf("install Chromium and try again: %v", err)
	}

	// The defaults turn off background networking. The resolver rule blocks any other request.
	allocator, stop := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(program),
		chromedp.DisableGPU,
		chromedp.IgnoreCertErrors,
		chromedp.WSURLReadTimeout(waitTimeout),
		chromedp.Flag("no-sandbox", os.Geteuid() == 0),
		chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"),
	)...)
	defer stop()

	browser, _ = chromedp.NewContext(allocator)
	if err := chromedp.Do(browser); err != nil {
		log.Panicf("start Chromium: %v", err)
	}
	m.Run()
}

// tab is a page in a private window. Its test fails if the page logs an error, violates its content
// security policy or contacts another host.
type tab struct {
	t   *testing.T
	ctx context.Context
}

// openTab loads a URL in a new tab.
func openTab(t *testing.T, address string) *tab {
	t.Helper()
	ctx, closeTab := chromedp.NewContext(browser, chromedp.WithNewBrowserContext())
	var watchers sync.WaitGroup
	t.Cleanup(func() {
		closeTab()
		watchers.Wait()
	})

	messages, requests := chromedp.Console(ctx), chromedp.Events(ctx, network.RequestWillBeSent)
	watchers.Go(func() {
		for m, err := range messages {
			if err != nil {
				return
			}

			// Chromium logs each failed request. The tests make API calls fail on purpose, and stop
			// nodes while Chromium may be reloading the icon.
			mayFail := strings.Contains(m.URL, "/ui/api/") || strings.HasSuffix(m.URL, "/icon.svg")
			expected := m.Source == "network" && mayFail
			if !expected && m.Type != chromedp.ConsoleDebug {
				t.Errorf("the browser logged %s at %s:%d: %s", m.Type, m.URL, m.Line+1, m.Text)
			}
		}
	})
	origin := must(url.Parse(address))
	watchers.Go(func() {
		for e, err := range requests {
			if err != nil {
				return
			}
			if !strings.HasPrefix(e.Request.URL, origin.Scheme+"://"+origin.Host+"/ui") {
				t.Errorf("the page requested %s", e.Request.URL)
			}
		}
	})

	b := &tab{t, ctx}
	b.do(chromedp.EmulateViewport(wideScreen, 900), chromedp.Navigate(address))
	return b
}

// must returns v, and panics if err is not nil.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// do runs browser actions, and fails the test if they fail or time out.
func (b *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, waitTimeout)
	defer cancel()
	if err := chromedp.Do(ctx, steps...); err != nil {
		b.t.Fatalf("%v; the page shows:\n%s", err, b.text("body"))
	}
}

// eval returns the value of a JavaScript expression as text, or the error.
func (b *tab) eval(expression string) string {
	ctx, cancel := context.WithTimeout(b.ctx, waitTimeout)
	defer cancel()
	value, err := chromedp.Run(ctx, chromedp.Evaluate[string]("String("+expression+")"))
	if err != nil {
		return "error: " + err.Error()
	}
	return value
}

// text returns the visible text of an element, with one space for each run of white space.
func (b *tab) text(selector string) string {
	return strings.Join(strings.Fields(b.eval(fmt.Sprintf("document.querySelector(%q).innerText", selector))), " ")
}

// await waits until a condition holds.
func (b *tab) await(what string, cond func() bool) {
	b.t.Helper()
	for deadline := time.Now().Add(waitTimeout); !cond(); time.Sleep(pollInterval) {
		if time.Now().After(deadline) {
			b.screenshot("failure")
			b.t.Fatalf("timed out waiting for %s; the page shows:\n%s", what, b.text("body"))
		}
	}
}

// waitForText waits until the page's text matches all the regular expressions at once. It also
// fails the test if the page shows an unformatted JavaScript value.
func (b *tab) waitForText(patterns ...string) {
	b.t.Helper()
	b.await(fmt.Sprintf("%q", patterns), func() bool {
		text := b.text("body")
		return !slices.ContainsFunc(patterns, func(p string) bool { return !regexp.MustCompile(p).MatchString(text) })
	})

	rawValue := regexp.MustCompile(`undefined|NaN|Infinity|\[object|\bnull\b|\bfalse\b`)
	if found := rawValue.FindString(b.text("body")); found != "" {
		b.t.Errorf("the page shows the raw value %q:\n%s", found, b.text("body"))
	}
}

// waitForNoText waits until the page's text no longer contains s.
func (b *tab) waitForNoText(s string) {
	b.t.Helper()
	b.await(s+" to disappear", func() bool { return !strings.Contains(b.text("body"), s) })
}

// click clicks an element once it exists. It finds and clicks the element in one script, because a
// refresh could replace the element between two separate steps.
func (b *tab) click(selector string) {
	b.t.Helper()
	script := fmt.Sprintf("document.querySelector(%q).click()", selector)
	b.await(selector, func() bool { return b.eval(script) == "undefined" })
}

// open follows a link in the navigation bar.
func (b *tab) open(page string) {
	b.t.Helper()
	link := fmt.Sprintf("nav a[href='#/%s']", page)
	b.click(link)
	b.await("page "+page, func() bool {
		return b.eval(fmt.Sprintf("document.querySelector(%q).ariaCurrent", link)) == "true"
	})
}

// fill replaces the text of an input by typing.
func (b *tab) fill(selector, text string) {
	b.t.Helper()
	b.eval(fmt.Sprintf("document.querySelector(%q).value = ''", selector))
	b.do(chromedp.SendKeys(selector, text))
}

// signIn waits for the sign-in form and submits a token.
func (b *tab) signIn(token string) {
	b.t.Helper()
	b.waitForText("Sign in")
	b.fill("#token", token)
	b.click("#sign-in button")
}

// checkLayout checks that the page fits a narrow and a wide screen, and takes a screenshot of each.
func (b *tab) checkLayout(name string) {
	b.t.Helper()
	for _, width := range []int64{narrowScreen, wideScreen} {
		b.do(chromedp.EmulateViewport(width, 900))
		b.await(fmt.Sprintf("%s to fit in %d pixels", name, width), func() bool {
			return b.eval(`document.documentElement.scrollWidth <= innerWidth &&
				[...document.querySelectorAll(".uplot")].every((e) => e.clientWidth === e.parentNode.clientWidth)`) == "true"
		})
		b.screenshot(fmt.Sprintf("%s-%d", name, width))
	}
}

// screenshot saves the page in $KVTIER_SCREENSHOTS, if that is set.
func (b *tab) screenshot(name string) {
	b.t.Helper()
	dir := os.Getenv("KVTIER_SCREENSHOTS")
	if dir == "" {
		return
	}

	ctx, cancel := context.WithTimeout(b.ctx, waitTimeout)
	defer cancel()
	png, err := chromedp.Run(ctx, chromedp.FullScreenshot(100))
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, b.t.Name()+"-"+name+".png"), png, 0o644)
	}
	if err != nil {
		b.t.Errorf("screenshot %s: %v", name, err)
	}
}
