// A visitor who opens the link is signed in without another click.
document.forms[0].requestSubmit();
