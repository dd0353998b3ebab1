#!/bin/bash
# Prints the licences and notices of everything in the released binaries. Run it from the repository root. It fails
# if a module has no licence.
set -euo pipefail
export LC_ALL=C

section() {
	printf '\n======== %s ========\n\n' "$1"
	cat "$2"
}

# Prints the module, its directory and the package's directory for each linked package.
linked_packages() {
	local format=$'{{with .Module}}{{if not .Main}}{{.Path}}@{{.Version}}\t{{.Dir}}\t{{$.Dir}}{{end}}{{end}}'
	for arch in amd64 arm64; do
		GOARCH=$arch CGO_ENABLED=0 "${GO:-go}" list -deps -f "$format" ./cmd/kvtier ./cmd/kvtier-bench || return
	done
}

# Code that a module has taken from elsewhere has its licence in a subdirectory.
licence_files() {
	while IFS=$'\t' read -r module root dir; do
		dirs=("$root")
		while [[ $dir != "$root" ]]; do
			dirs+=("$dir")
			dir=${dir%/*}
		done
		found=$(find "${dirs[@]}" -maxdepth 1 -type f ! -name '*.go' -regextype egrep \
			-iregex '.*/[^/]*(licen[cs]e|copying|notice|patents)[^/]*')
		[[ $found ]] || { echo "$module has no licence file" >&2; return 1; }

		# FreeType's LICENSE only refers to the texts in this directory.
		[[ ! -d $root/licenses ]] || found+=$'\n'$(find "$root/licenses" -type f)

		# Embedded fonts have their own licence.
		for file in "${dirs[@]/%//fonts/OFL.txt}"; do
			[[ ! -f $file ]] || found+=$'\n'$file
		done
		while read -r file; do
			printf '%s\t%s\n' "$module${file#"$root"}" "$file"
		done <<<"$found"
	done
}

echo 'kvtier contains the following software, unmodified. "go mod download MODULE@VERSION" fetches'
echo 'the source code of each Go module, including those under the Mozilla Public License.'
cat <<'EOF'

kvtier uses github.com/golang/freetype under the FreeType License (FTL), and not under the GPL.
This software is based in part on the work of the FreeType Team. Portions of this software are
copyright (c) 2010 The FreeType Project (www.freetype.org). All rights reserved.

github.com/go-analyze/charts embeds these fonts, under the SIL Open Font License 1.1 (OFL.txt below):
  Noto Sans: Copyright 2015 Google Inc. All Rights Reserved.
  Noto Sans Symbols: Copyright 2022 The Noto Project Authors (https://github.com/notofonts/symbols)
  Roboto: Copyright 2011 The Roboto Project Authors (https://github.com/googlefonts/roboto-classic)
EOF
section Go "$("${GO:-go}" env GOROOT)/LICENSE"
section uPlot server/api/console/static/uplot/LICENSE
linked_packages | sort -u | licence_files | sort -u | while IFS=$'\t' read -r name file; do
	section "$name" "$file"
done
