# A shell and its tools.
unpack busybox-static
config='"Env":["PATH=/bin"],"Cmd":["/bin/sh"]'
