// Package console serves the files of the read-only web console.
//
// The console is plain JavaScript modules without a build step. Its files hold no data and are
// public. The browser gets everything that it shows from the admin API under [APIPath], where each
// call is authorized as it is over gRPC.
//
// Tenants choose many of the names on the pages. The scripts create only text nodes from them, and
// the content security policy makes the browser reject any attempt to parse a string as HTML.
package console

import (
	"embed"
	"io/fs"
	"net/http"

	"github.com/kvtier/kvtier/server/auth"
)

// Paths on the HTTP listeners.
const (
	Path    = "/ui/"
	APIPath = Path + "api/"
)

const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
	"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; " +
	"require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed static
var embedded embed.FS

// Routes returns the endpoint of the console's files.
func Routes() []auth.Route {
	static, _ := fs.Sub(embedded, "static") // fails only for a malformed name
	files := http.StripPrefix(Path, http.FileServerFS(static))

	serve := func(w http.ResponseWriter, r *http.Request) {
		header := w.Header()
		header.Set("Content-Security-Policy", contentSecurityPolicy)
		header.Set("X-Content-Type-Options", "nosniff")
		header.Set("Referrer-Policy", "no-referrer")
		header.Set("Cache-Control", "no-cache") // an upgrade replaces the files
		files.ServeHTTP(w, r)
	}
	return []auth.Route{{Pattern: "GET " + Path, Permission: auth.Public, Handler: http.HandlerFunc(serve)}}
}
